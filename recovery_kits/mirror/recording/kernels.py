"""The Linux versions on which a write hold or a recording would run into a known fault of md."""

from __future__ import annotations

import os
import re

Version = tuple[int, ...]

# These have "md: synchronize flush io with array reconfiguration", but lack its correction, "md: fix deadlock
# between mddev_suspend and flush bio".
_DEADLOCKING = (((6, 1, 75), (6, 1, 102)), ((6, 6, 14), (6, 6, 43)))
# Some versions from this one on put a replaced bitmap at the wrong offset. Every catch-up replaces it.
_FIRST_WITH_MISPLACED_BITMAP = (6, 18)
_NUMBER = r"(\d+)\.(\d+)\.(\d+)"


def read_version() -> Version:
    """Return the upstream version of the running kernel, which Debian gives only in its build's name."""
    names = os.uname()
    found = re.search(f"Debian {_NUMBER}", names.version) or re.match(_NUMBER, names.release)
    return tuple(map(int, found.groups())) if found else ()


def can_suspend(version: Version) -> bool:
    """Return whether the kernel is free of the known deadlock in the suspension of an array."""
    return not any(first <= version <= last for first, last in _DEADLOCKING)


def can_record(version: Version) -> bool:
    """Return whether the kernel supports every step of a recording."""
    return can_suspend(version) and version < _FIRST_WITH_MISPLACED_BITMAP
