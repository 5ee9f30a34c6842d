"""Tests for the relay process, which carries an NBD session over mutual TLS and exits when either side
closes.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from recovery_kits.mirror.certificates import credentials
from recovery_kits.mirror.nbd.negotiation import negotiate
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.relay.handshake import RelayCredentials
from tests.kits.mirror.nbd_servers import GREETING, IMAGE_BYTES, Place, saying
from tests.kits.mirror.relay.helpers import LIMIT_S, NODE, OTHERS, OURS, SECRET, opened, relays_of
from tests.kits.mirror.server.helpers import processes
from tests.support.waiting import on_loop, until


def started(place: Place) -> int:
    """Return the number of running relays, or 0 while a relay is still starting."""
    found = len(relays_of(place))
    return 0 if not found or any((place.runtime / ".relay").iterdir()) else found


def words(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text()


@asynccontextmanager
async def tapped(port: int, heard: bytearray) -> AsyncIterator[int]:
    """Run a TCP proxy to `port` that appends all traffic to `captured`, and yield the proxy's port."""

    async def one_way(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while piece := await reader.read(65_536):
            heard.extend(piece)
            writer.write(piece)

    async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", port)
        tasks = [
            asyncio.create_task(one_way(reader, upstream_writer)),
            asyncio.create_task(one_way(upstream_reader, writer)),
        ]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for stream in (writer, upstream_writer):
            stream.transport.abort()
        finished.set()

    finished = asyncio.Event()
    server = await asyncio.start_server(pass_on, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]
        await asyncio.wait_for(finished.wait(), LIMIT_S)


def test_credentials_are_deterministic_and_repr_hides_private_key() -> None:
    assert credentials([OURS]) == NODE
    assert credentials([OTHERS]).certificate != NODE.certificate
    assert NODE.private_key not in repr(NODE)
    both = credentials([OTHERS, OURS])
    assert both.certificate == credentials([OTHERS]).certificate
    assert both.trusted == both.certificate + NODE.certificate


@on_loop
async def test_relay_encrypts_reads_and_writes_on_wire(
    place: Place,
) -> None:
    leg, heard = place.export(tls=True), bytearray()
    place.image.write_bytes(SECRET + bytes(IMAGE_BYTES - len(SECRET)))
    await place.server(leg, NODE).start()
    async with tapped(leg.port, heard) as port, await opened(place, leg, NODE, port=port) as session:
        assert session.size_bytes == IMAGE_BYTES
        assert (await session.read(0, 2 << 20)).startswith(SECRET)
        with session.detach(user_timeout_ms=5_000) as sock:
            await asyncio.to_thread(_write, sock, 4_096, SECRET)
    assert place.image.read_bytes()[4_096:].startswith(SECRET)
    assert len(heard) > 2 << 20
    assert heard.startswith(GREETING)  # This proves that the proxy captured the session.
    assert SECRET[:28] not in heard
    assert b"dir1" not in heard


def _write(sock: socket.socket, offset: int, data: bytes) -> None:
    """Send an NBD write on a detached socket and check the reply, as the kernel would."""
    sock.settimeout(LIMIT_S)
    sock.sendall(struct.pack(">IHHQQI", 0x25609513, 0, 1, 7, offset, len(data)) + data)
    assert sock.recv(16, socket.MSG_WAITALL) == struct.pack(">IIQ", 0x67446698, 0, 7)


@on_loop
async def test_data_is_visible_on_wire_without_tls(place: Place) -> None:
    leg, heard = place.export(), bytearray()
    place.image.write_bytes(SECRET + bytes(IMAGE_BYTES - len(SECRET)))
    await place.server(leg).start()
    async with tapped(leg.port, heard) as port, await opened(place, leg, None, port=port) as session:
        await session.read(0, 4_096)
    assert SECRET in heard


@on_loop
async def test_both_ends_reject_key_of_another_cluster(place: Place) -> None:
    leg, strange = place.export(tls=True), credentials([OTHERS])
    await place.server(leg, NODE).start()
    with pytest.raises(NbdError, match=r"TLS: certificate verify failed: do all nodes have the same"):
        await opened(place, leg, strange)
    # This client trusts the server's certificate, but the server must still reject the client's.
    gullible = RelayCredentials(strange.certificate, strange.private_key, NODE.trusted)
    with pytest.raises(NbdError, match=r"TLS|closed the connection|reset"):
        await opened(place, leg, gullible)
    async with await opened(place, leg, NODE) as session:
        assert len(await session.read(0, 512)) == 512


@on_loop
async def test_running_server_accepts_old_and_new_key_after_rotation(place: Place) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE).start()
    rotated = place.server(leg, credentials([OTHERS, OURS]))
    assert await rotated.running()
    with pytest.raises(NbdError):
        await opened(place, leg, credentials([OTHERS, OURS]))  # The server has not loaded the new key yet.
    await rotated.renew()
    for secrets in ([OURS, OTHERS], [OTHERS, OURS], [OTHERS]):
        async with await opened(place, leg, credentials(secrets)) as session:
            assert len(await session.read(0, 512)) == 512


@on_loop
async def test_tls_mismatch_error_explains_which_end_lacks_tls(place: Place) -> None:
    closed, clear = place.export(tls=True), place.export("dir2")
    await place.server(closed, NODE).start()
    await place.server(clear).start()
    with pytest.raises(NbdError, match="wants TLS: `tls` differs"):
        await negotiate("127.0.0.1", closed.port, "dir1", limit_s=LIMIT_S)
    with pytest.raises(NbdError, match="wants TLS: `tls` differs"):
        await opened(place, closed, None)
    with pytest.raises(NbdError, match="has no TLS: `kage mirror encrypt`"):
        await opened(place, clear, NODE)


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (b"", "closed the connection"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "no NBD server"),
        (GREETING + struct.pack(">QIII", 0x3E889045565A9, 5, 1, 0) + bytes(99), "TLS: "),
        (GREETING + struct.pack(">QIII", 0x3E889045565A9, 5, (1 << 31) + 1, 0), "has no TLS"),
    ],
)
@on_loop
async def test_relay_reports_malformed_server_handshake_and_exits(
    place: Place, script: bytes, reason: str
) -> None:
    with saying(script) as port, pytest.raises(NbdError, match=rf"^127\.0\.0\.1:\d+/dir1: .*{reason}"):
        await opened(place, place.export(tls=True), NODE, port=port)
    await until(lambda: not relays_of(place))


@on_loop
async def test_relay_times_out_on_silent_server(place: Place) -> None:
    with saying(GREETING, then="silence") as port, pytest.raises(NbdError, match=r"no answer within 0\.3 s"):
        await opened(place, place.export(tls=True), NODE, port=port, limit_s=0.3)


@on_loop
async def test_open_raises_if_relay_cannot_start(place: Place) -> None:
    place.runtime.write_text("no directory")
    with pytest.raises((NbdError, OSError)):
        await opened(place, place.export(), NODE)


@on_loop
async def test_relay_is_daemonized_and_exits_when_socket_closes(place: Place) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE).start()
    session = await opened(place, leg, NODE)
    (pid,) = relays_of(place)
    assert os.getsid(pid) != os.getsid(0)
    assert "PRIVATE" not in words(pid)
    assert os.listdir(place.runtime / ".relay") == []  # noqa: PTH208
    with session.detach(user_timeout_ms=5_000) as sock:
        await processes(place, leg, children=1)
        assert relays_of(place) == [pid]
        assert sock.family == socket.AF_UNIX
    await until(lambda: not relays_of(place))
    await processes(place, leg)  # The server's connection process has exited too.


@on_loop
async def test_prestarted_relay_serves_next_session_and_is_not_leaked(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recovery_kits.mirror.relay.launcher._PAUSE_S", 0)
    leg, relays, log = place.export(tls=True), place.relays(NODE), list[str]()
    await place.server(leg, NODE).start()
    keeping = asyncio.create_task(relays.keep_ready(leg.name, log.append))
    await until(lambda: started(place) == 1)
    (ready,) = relays_of(place)
    address = ("127.0.0.1", leg.port, leg.name)
    async with await relays.open(*address, limit_s=LIMIT_S, user_timeout_ms=5_000) as session:
        await until(lambda: started(place) == 2)
        os.kill(next(pid for pid in relays_of(place) if pid != ready), signal.SIGKILL)
        assert len(await session.read(0, 512)) == 512  # The prestarted relay serves this read.
        keeping.cancel()
        await asyncio.wait({keeping})
    await until(lambda: not relays_of(place))
    assert log == []


@pytest.mark.parametrize("who", ["relay", "server"])
@on_loop
async def test_killing_relay_or_server_closes_kernel_socket(place: Place, who: str) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE).start()
    session = await opened(place, leg, NODE)
    assert len(await session.read(0, 512)) == 512
    _, served = await processes(place, leg, children=1)
    (pid,) = relays_of(place)
    with session.detach(user_timeout_ms=5_000) as sock:
        os.kill(pid if who == "relay" else served.pid, signal.SIGKILL)
        sock.settimeout(LIMIT_S)
        assert await asyncio.to_thread(_ended, sock)
    await until(lambda: not relays_of(place))
    async with await opened(place, leg, NODE) as again:
        assert len(await again.read(0, 512)) == 512


def _ended(sock: socket.socket) -> bool:
    try:
        return sock.recv(1) == b""
    except ConnectionResetError:
        return True
