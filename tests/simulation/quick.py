"""What the translated copy calls in the place of slower functions of Python's; `rewritten` puts them in."""

from __future__ import annotations

import dataclasses
from typing import Any, TypeVar

_Number = TypeVar("_Number", bound=int)
_Data = TypeVar("_Data")


def quick_min(numbers: list[_Number], default: _Number | None = None) -> _Number:
    """As `min`."""
    found = default if not numbers and default is not None else numbers[0]
    for each in numbers:
        found = min(found, each)
    return found


def quick_max(numbers: list[_Number], default: _Number | None = None) -> _Number:
    """As `max`."""
    found = default if not numbers and default is not None else numbers[0]
    for each in numbers:
        found = max(found, each)
    return found


def quick_replace(original: _Data, changes: dict[str, object]) -> _Data:
    """As `dataclasses.replace`; `written_out` gives most classes the method that it needs."""
    source: Any = original
    if (make_copy := getattr(source, "__copy__", None)) is None:
        copy: _Data = dataclasses.replace(source, **changes)
        return copy
    copy = make_copy()
    for name, value in changes.items():
        setattr(copy, name, value)
    return copy
