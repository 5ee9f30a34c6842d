"""Diagnostics for the report of a failed test.

A fixture that starts processes stores a function that returns their logs in the pytest stash, under `LOGS`.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.machines.logs import tails

__all__ = ("LOGS", "failure_summary", "host_pressure", "tails")

LOGS = pytest.StashKey[Callable[[], str]]()


def failure_summary(item: pytest.Item, failure: pytest.ExceptionInfo[BaseException]) -> str:
    """Return a short summary of a failure: the test id, the line numbers and the exception."""
    lines = [f"line {entry.lineno + 1}" for entry in failure.traceback if entry.path == item.path]
    members = failure.value.exceptions if isinstance(failure.value, BaseExceptionGroup) else ()
    causes = [*failure.exconly().splitlines(), *(repr(each.__cause__ or each) for each in members)]
    details = [f"    {line[:200]}\n" for line in causes[:8]]
    return f"{', '.join([item.nodeid, *lines])}\n{''.join(details)}"


def host_pressure() -> str:
    """Return the host's pressure stall information (PSI), in percent of the last 10, 60 and 300 s."""
    return "\n".join(
        f"{path.name}: {line}" for path in sorted(Path("/proc/pressure").glob("*")) for line in _lines(path)
    )


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text().splitlines()
    except OSError:
        return []  # The kernel has PSI disabled.
