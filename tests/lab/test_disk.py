"""Tests of the lab's simulated disk (write cache, power cuts and faults), through a minimal NBD client."""

import errno
import select
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab import disk
from tests.lab.disk import Disk, DiskFault, everything, nothing, some
from tests.lab.nbd import Command

BLOCK = 4096


class Client:
    """A minimal NBD client for testing the simulated disk."""

    def __init__(self, path: Path) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(20)
        self._socket.connect(str(path))
        self._stream = self._socket.makefile("rb")
        self._stream.read(18)  # The server's greeting.
        name = b"data"
        go = struct.pack(">I", len(name)) + name + struct.pack(">H", 0)
        self._socket.sendall(struct.pack(">IQII", 3, 0x49484156454F5054, 7, len(go)) + go)
        info = struct.unpack(">QIIIHQH", self._stream.read(32))
        self.size_bytes, self.flags = info[5:]
        self._stream.read(20)  # The final acknowledgement of the handshake.

    def send_request(self, command: Command, block: int = 0, data: bytes = b"", length: int = 0) -> None:
        """Send an NBD request without waiting for its reply."""
        head = struct.pack(">IHHQQI", 0x25609513, 0, command, 7, block * BLOCK, length or len(data))
        self._socket.sendall(head + data)

    def has_reply(self, timeout_s: float) -> bool:
        """Return whether a reply arrives within `timeout_s` seconds."""
        return bool(select.select([self._socket], [], [], timeout_s)[0])

    def error(self) -> int:
        """Read the next reply and return its errno value, which is 0 for success."""
        _magic, error, cookie = struct.unpack(">IIQ", self._stream.read(16))
        assert cookie == 7
        return int(error)

    def write(self, block: int, letter: str) -> None:
        """Fill a block with the given letter, and assert that the write succeeds."""
        self.send_request(Command.WRITE, block, letter.encode() * BLOCK)
        assert self.error() == 0

    def read(self, block: int) -> bytes:
        """Read a block and return its contents."""
        self.send_request(Command.READ, block, length=BLOCK)
        assert self.error() == 0
        return self._stream.read(BLOCK)

    def flush(self) -> None:
        """Flush the disk's write cache, which makes all earlier writes durable."""
        self.send_request(Command.FLUSH)
        assert self.error() == 0

    def close(self) -> None:
        """Close the socket without an NBD disconnect request, as a killed QEMU does."""
        self._stream.close()
        self._socket.close()


class Rig:
    """A simulated disk of 1 MiB with a connected NBD client."""

    def __init__(self, folder: Path) -> None:
        self.disk = Disk(folder / "image", size_mb=1)
        self._path = folder / "socket"
        self.connect()

    def connect(self) -> None:
        """Start serving the disk and connect a new client."""
        self.disk.plug_in(self._path)
        self.client = Client(self._path)

    def power_cut(self, keep: disk.KeepPolicy = nothing) -> str:
        """Simulate a power cut, and return the letter in each of the first 16 blocks ("." for an unwritten
        block).
        """
        self.client.close()
        self.disk.unplug(keep)
        data = self.disk.image.read_bytes()
        blocks = [data[at : at + BLOCK] for at in range(0, 16 * BLOCK, BLOCK)]
        assert all(len(set(block)) == 1 for block in blocks), "a block was kept in part"
        return "".join(chr(block[0] or ord(".")) for block in blocks)


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    rig = Rig(tmp_path)
    yield rig
    rig.client.close()
    rig.disk.unplug()


def test_read_returns_written_data(rig: Rig) -> None:
    assert rig.client.size_bytes == 1 << 20
    rig.client.write(3, "a")
    assert rig.client.read(3) == b"a" * BLOCK
    assert rig.client.read(4) == bytes(BLOCK)


def test_power_cut_loses_only_unflushed_writes(rig: Rig) -> None:
    rig.client.write(0, "a")
    rig.client.write(1, "a")
    rig.client.flush()
    rig.client.write(1, "b")
    rig.client.write(1, "c")
    rig.client.write(2, "c")
    assert rig.power_cut().startswith("aa.")


def test_power_cut_can_keep_all_unflushed_writes(rig: Rig) -> None:
    rig.client.write(1, "b")
    rig.client.write(1, "c")
    assert rig.power_cut(everything).startswith(".c.")


def test_power_cut_keeps_same_random_writes_for_same_seed(rig: Rig) -> None:
    seen = set[str]()
    for seed in (1, 2, 1):
        for block in range(16):
            rig.client.write(block, "a")
        rig.client.flush()
        for block in range(16):
            rig.client.write(block, "b")
        seen.add(rig.power_cut(some(seed)))
        rig.connect()
    assert len(seen) == 2
    assert all(set(kept) == {"a", "b"} for kept in seen)


def test_newest_surviving_write_to_block_wins(rig: Rig) -> None:
    for letter in "abc":
        rig.client.write(0, letter)
    assert rig.power_cut(lambda index: index != 2).startswith("b")


def test_write_that_survived_power_cut_is_durable(rig: Rig) -> None:
    rig.client.write(0, "a")
    rig.power_cut(everything)
    rig.connect()
    assert rig.power_cut(nothing).startswith("a"), "what survived the first is on the medium"


def test_full_cache_persists_oldest_writes(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "CACHE_BYTES", 2 * BLOCK)
    for block, letter in enumerate("abcd"):
        rig.client.write(block, letter)
    assert rig.power_cut().startswith("ab..")


def test_failing_disk_returns_eio_and_stays_unchanged(rig: Rig) -> None:
    rig.disk.set_fault(DiskFault.FAIL)
    rig.client.send_request(Command.WRITE, 0, b"a" * BLOCK)
    assert rig.client.error() == errno.EIO
    rig.disk.set_fault(DiskFault.NONE)
    assert rig.client.read(0) == bytes(BLOCK)


def test_full_disk_rejects_writes_but_serves_reads(rig: Rig) -> None:
    rig.client.write(0, "a")
    rig.disk.set_fault(DiskFault.FULL)
    rig.client.send_request(Command.WRITE, 0, b"b" * BLOCK)
    assert rig.client.error() == errno.ENOSPC
    assert rig.client.read(0) == b"a" * BLOCK


def test_hanging_disk_replies_when_fault_is_cleared(rig: Rig) -> None:
    rig.disk.set_fault(DiskFault.HANG)
    rig.client.send_request(Command.WRITE, 0, b"a" * BLOCK)
    assert not rig.client.has_reply(timeout_s=0.2)
    rig.disk.set_fault(DiskFault.NONE)
    assert rig.client.error() == 0
    assert rig.client.read(0) == b"a" * BLOCK


def test_slow_disk_delays_replies_until_fault_is_cleared(rig: Rig) -> None:
    rig.disk.set_fault(DiskFault.SLOW)
    began = time.monotonic()
    rig.client.write(0, "a")
    assert time.monotonic() - began >= rig.disk.slow_s
    rig.disk.slow_s = 60.0  # Longer than the client's timeout.
    rig.client.send_request(Command.WRITE, 0, b"b" * BLOCK)
    assert not rig.client.has_reply(timeout_s=0.2)
    rig.disk.set_fault(DiskFault.NONE)
    assert rig.client.error() == 0
    assert rig.client.read(0) == b"b" * BLOCK


def test_power_cut_of_hanging_disk_drops_pending_write(rig: Rig) -> None:
    rig.disk.set_fault(DiskFault.HANG)
    rig.client.send_request(Command.WRITE, 0, b"a" * BLOCK)
    assert rig.power_cut(everything).startswith(".")


def test_unplug_succeeds_before_client_connects(tmp_path: Path) -> None:
    disk = Disk(tmp_path / "image", size_mb=1)
    disk.plug_in(tmp_path / "socket")
    disk.unplug()
