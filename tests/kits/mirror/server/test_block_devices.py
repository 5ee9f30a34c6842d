"""Tests of the real disk server on loop devices whose backing file can fail writes."""

import asyncio
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.nbd.protocol import REPLY, REQUEST, WRITE, NbdError
from tests.kits.mirror.nbd_servers import NbdSandbox
from tests.kits.mirror.relay.helpers import NODE_CREDENTIALS, open_via_relay
from tests.kits.mirror.server.helpers import TIMEOUT_S, client
from tests.support.capabilities import LOOP_DEVICES, needs
from tests.support.waiting import on_loop

pytestmark = [pytest.mark.slow, needs(LOOP_DEVICES)]

MIB, BLOCK = 1 << 20, 4_096


@dataclass(frozen=True)
class HalfBrokenDisk:
    """A disk of 2 MiB on a full filesystem. Writes to its second half fail, because that half is a hole."""

    device: Path
    image: int
    filler: int

    def repair(self) -> None:
        os.ftruncate(self.filler, 0)


def run(*argv: str | Path) -> str:
    return subprocess.run(argv, check=True, capture_output=True, text=True, timeout=TIMEOUT_S).stdout.strip()


@contextmanager
def half_broken_disk(directory: Path, sector_bytes: int = 512) -> Iterator[HalfBrokenDisk]:
    directory.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=2M,huge=never", "disk", directory)
    try:
        for name in ("image", "filler"):
            (directory / name).write_bytes(bytes(MIB))
        os.truncate(directory / "image", 2 * MIB)
        device = Path(
            run("losetup", "--find", "--show", f"--sector-size={sector_bytes}", directory / "image")
        )
        with (directory / "image").open("rb") as image, (directory / "filler").open("r+b") as filler:
            try:
                yield HalfBrokenDisk(device, image.fileno(), filler.fileno())
            finally:
                run("losetup", "--detach", device)
    finally:
        run("umount", "--lazy", directory)


def acknowledged(sock: socket.socket, count: int, quiet_s: float) -> list[int]:
    """Return the cookies of up to `count` NBD replies, stopping after `quiet_s` of silence. No reply may be
    an error.
    """
    sock.settimeout(quiet_s)
    cookies = []
    try:
        while len(cookies) < count:
            _, error, cookie = REPLY.unpack(sock.recv(REPLY.size, socket.MSG_WAITALL))
            assert error == 0
            cookies.append(cookie)
    except TimeoutError:
        pass
    return cookies


@on_loop
async def test_concurrent_write_that_the_disk_refused_is_acknowledged_only_after_a_successful_retry(
    place: NbdSandbox, tmp_path: Path
) -> None:
    """A multithreaded server that writes through the page cache would acknowledge nearly all of the failed
    writes.
    """
    writes = {number % 2 * MIB + number * 2 * BLOCK: os.urandom(BLOCK) for number in range(32)}
    with half_broken_disk(tmp_path / "disk") as disk:
        leg = place.export(device=disk.device, tls=True)
        await place.server(leg, NODE_CREDENTIALS).start()
        with (await open_via_relay(place, leg, NODE_CREDENTIALS)).detach(user_timeout_ms=5_000) as sock:
            for offset, data in writes.items():
                sock.sendall(REQUEST.pack(protocol.REQUEST_MAGIC, 0, WRITE, offset, offset, BLOCK) + data)
            early = await asyncio.to_thread(acknowledged, sock, len(writes), 1.5)
            assert all(os.pread(disk.image, BLOCK, offset) == writes[offset] for offset in early)
            assert all(offset < MIB for offset in early)
            disk.repair()
            late = await asyncio.to_thread(acknowledged, sock, len(writes) - len(early), TIMEOUT_S)
        assert sorted(early + late) == sorted(writes)
        assert all(os.pread(disk.image, BLOCK, offset) == data for offset, data in writes.items())


@on_loop
async def test_refused_write_is_reported_in_async_mode(place: NbdSandbox, tmp_path: Path) -> None:
    with half_broken_disk(tmp_path / "disk") as disk:
        leg = place.export(device=disk.device, mode="async")
        await place.server(leg).start()
        session = await client(leg)
        with pytest.raises(NbdError, match=f"cannot write {BLOCK} bytes at offset {MIB}"):
            await session.rewrite(MIB, BLOCK)


@on_loop
async def test_disk_with_4k_sectors_reports_them_and_accepts_smaller_writes(
    place: NbdSandbox, tmp_path: Path
) -> None:
    """The kernel's NBD device has 512-byte sectors, so md writes its metadata in that unit."""
    with half_broken_disk(tmp_path / "disk", sector_bytes=4_096) as disk:
        leg = place.export(device=disk.device)
        await place.server(leg).start()
        session = await client(leg)
        assert session.sector_bytes == 4_096
        with session.detach(user_timeout_ms=5_000) as sock:
            for offset, data in ((0, b"a" * 2 * BLOCK), (BLOCK - 512, b"b" * 1_024)):
                sock.sendall(REQUEST.pack(protocol.REQUEST_MAGIC, 0, WRITE, 0, offset, len(data)) + data)
            assert len(await asyncio.to_thread(acknowledged, sock, 2, TIMEOUT_S)) == 2
        assert os.pread(disk.image, 2 * BLOCK, 0) == b"a" * 3_584 + b"b" * 1_024 + b"a" * 3_584
