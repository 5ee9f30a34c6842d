"""Temporary control groups, in which tests run the applications of resources."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.capabilities import CGROUPS, cgroup_root, missing, require


@contextmanager
def control_group() -> Iterator[Path]:
    """Create a cgroup v2 directory, and remove it and its children on exit.

    Raise LookupError if the process is not root or the host has no writable cgroup v2 hierarchy.
    """
    if reason := missing(CGROUPS):
        raise LookupError(f"the test {reason}")
    folder = cgroup_root()
    assert folder is not None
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
    require(CGROUPS)
    with control_group() as group:
        yield group
