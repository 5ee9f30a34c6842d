"""Temporary control groups, in which tests run the applications of resources."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def control_group() -> Iterator[Path]:
    """Create a cgroup v2 directory, and remove it and its children on exit.

    Raise LookupError if the process is not root or the host has no writable cgroup v2 hierarchy.
    """
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    folder = next((Path(mount[1]) for mount in mounts if mount[2] == "cgroup2"), None)
    if folder is None or os.geteuid() != 0 or not os.access(folder / "cgroup.procs", os.W_OK):
        raise LookupError("the test needs root and a writable cgroup v2 hierarchy")
    group = folder / f"kagemusha-test-{os.getpid()}"
    group.mkdir()
    try:
        yield group
    finally:
        for child in group.iterdir():
            if child.is_dir():
                child.rmdir()
        group.rmdir()


@pytest.fixture
def apps() -> Iterator[Path]:
    """Provide a temporary control group, or skip the test if none can be created."""
    try:
        with control_group() as group:
            yield group
    except LookupError as error:
        pytest.skip(str(error))
