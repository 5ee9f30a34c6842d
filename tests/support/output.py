"""Assertions about errors that carry the output of an application, a script or a check."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest


@contextmanager
def raises_with_output(kind: type[Exception], output: str, *, match: str | None = None) -> Iterator[Any]:
    """Expect an error whose output matches the pattern `output`, and whose own sentence does not."""
    with pytest.raises(kind, match=match) as raised:
        yield raised
    assert re.search(output, raised.value.output), raised.value.output
    assert not re.search(output, str(raised.value))
