"""The logs that a failed test shows: whoever starts something for a test leaves here how to read them."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.machines.logs import tails

__all__ = ("LOGS", "cause", "pressure", "tails")

LOGS = pytest.StashKey[Callable[[], str]]()


def cause(item: pytest.Item, failure: pytest.ExceptionInfo[BaseException]) -> str:
    """A failure in a few lines, for the end of a long output: the test, its line, and what was raised."""
    lines = [f"line {each.lineno + 1}" for each in failure.traceback if each.path == item.path]
    said = [f"    {line[:200]}\n" for line in failure.exconly().splitlines()[:8]]
    return f"{', '.join([item.nodeid, *lines])}\n{''.join(said)}"


def pressure() -> str:
    """How long this machine's processes have waited for it, in per cent of the last 10, 60 and 300 s."""
    return "\n".join(
        f"{path.name}: {line}" for path in sorted(Path("/proc/pressure").glob("*")) for line in _lines(path)
    )


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text().splitlines()
    except OSError:
        return []  # a kernel that doesn't count it
