"""A control group of a test's own, for applications of resources."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def control_group() -> Iterator[Path]:
    """One of the kernel's, until the block ends; raises LookupError where root can't have one."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    folder = next((Path(words[1]) for words in mounts if words[2] == "cgroup2"), None)
    if folder is None or os.geteuid() != 0 or not os.access(folder / "cgroup.procs", os.W_OK):
        raise LookupError("this machine has no cgroup v2 that root may change")
    made = folder / f"kagemusha-test-{os.getpid()}"
    made.mkdir()
    try:
        yield made
    finally:
        for each in made.iterdir():
            if each.is_dir():
                each.rmdir()
        made.rmdir()


@pytest.fixture
def apps() -> Iterator[Path]:
    """A control group of the kernel's for this test."""
    try:
        with control_group() as made:
            yield made
    except LookupError as error:
        pytest.skip(str(error))
