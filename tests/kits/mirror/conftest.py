"""Fixtures for the tests of the mirror kit."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.process.runner import Runner
from recovery_kits.mirror import udev_rule
from tests.kits.mirror.nbd_servers import NbdSandbox


@pytest.fixture(autouse=True)
def _private_udev(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the kit from writing a rule for the host's udev."""
    monkeypatch.setattr(udev_rule, "RUNTIME", tmp_path / "udev")


@pytest.fixture
def place(tmp_path: Path, real_run: Runner) -> Iterator[NbdSandbox]:
    """Provide a directory with a disk image for real NBD disk servers, and stop the servers after the
    test.
    """
    place = NbdSandbox(tmp_path, real_run)
    try:
        yield place
    finally:
        asyncio.run(place.stop_servers())
