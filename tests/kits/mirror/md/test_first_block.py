"""Tests that the write of a note does not make udev probe the leg."""

import ctypes
import errno
import os
import select
import subprocess

import pytest

from recovery_kits.mirror.md.first_block import write_sector
from tests.support.capabilities import LOOP_DEVICES, needs

IN_CLOSE_WRITE = 8


@pytest.fixture
def leg(tmp_path):
    """Yield a private node of a loop device on the file `image` in `tmp_path`."""
    image = tmp_path / "image"
    image.write_bytes(bytes(4096))
    loop = subprocess.check_output(["losetup", "--find", "--show", image], text=True).strip()
    folder = tmp_path / "dev"
    folder.mkdir()
    try:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "dev", "tmpfs", folder], check=True)
        subprocess.run(["cp", "-a", loop, folder / "leg"], check=True)
        yield folder / "leg"
    finally:
        subprocess.run(["losetup", "--detach", loop], check=True)
        subprocess.run(["umount", folder], check=True)


@needs(LOOP_DEVICES)
@pytest.mark.parametrize("may_create_nodes", [True, False])
def test_sector_is_written_without_event_for_udev_if_possible(leg, tmp_path, monkeypatch, may_create_nodes):
    def deny(*_):
        raise OSError(errno.EPERM, "not permitted")

    if not may_create_nodes:
        monkeypatch.setattr(os, "mknod", deny)
    libc = ctypes.CDLL(None)
    with os.fdopen(libc.inotify_init(), "rb") as events:
        assert libc.inotify_add_watch(events.fileno(), bytes(leg), IN_CLOSE_WRITE) > 0
        write_sector(str(leg), 512, b"x" * 512)
        assert bool(select.select([events], [], [], 0)[0]) is not may_create_nodes
    assert (tmp_path / "image").read_bytes() == bytes(512) + b"x" * 512 + bytes(3072)
    assert list(leg.parent.iterdir()) == [leg]
