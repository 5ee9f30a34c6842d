"""Tests for the relay process, which carries an NBD session over mutual TLS and exits when either side
closes.
"""

import asyncio
import os
import signal
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from recovery_kits.mirror.certificates import credentials
from recovery_kits.mirror.nbd.negotiation import negotiate
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.relay.handshake import RelayCredentials
from tests.kits.mirror.nbd_servers import GREETING, IMAGE_BYTES, NbdSandbox, scripted_server
from tests.kits.mirror.relay.helpers import (
    CLUSTER_KEY,
    NODE_CREDENTIALS,
    OTHER_CLUSTER_KEY,
    SECRET,
    TIMEOUT_S,
    open_via_relay,
    relay_pids,
)
from tests.kits.mirror.server.helpers import wait_for_processes
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow


def started_relays(place: NbdSandbox) -> int:
    """Return the number of running relays, or 0 while a relay is still starting."""
    found = len(relay_pids(place))
    return 0 if not found or any((place.runtime / ".relay").iterdir()) else found


def cmdline(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text()


@asynccontextmanager
async def capturing_proxy(port: int, captured: bytearray) -> AsyncIterator[int]:
    """Run a TCP proxy to `port` that appends all traffic to `captured`, and yield the proxy's port."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while piece := await reader.read(65_536):
            captured.extend(piece)
            writer.write(piece)

    async def handle_client(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", port)
        tasks = [
            asyncio.create_task(forward(reader, upstream_writer)),
            asyncio.create_task(forward(upstream_reader, writer)),
        ]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for stream in (writer, upstream_writer):
            stream.transport.abort()
        finished.set()

    finished = asyncio.Event()
    server = await asyncio.start_server(handle_client, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]
        await asyncio.wait_for(finished.wait(), TIMEOUT_S)


def test_credentials_are_deterministic_and_repr_hides_private_key() -> None:
    assert credentials([CLUSTER_KEY]) == NODE_CREDENTIALS
    assert credentials([OTHER_CLUSTER_KEY]).certificate != NODE_CREDENTIALS.certificate
    assert NODE_CREDENTIALS.private_key not in repr(NODE_CREDENTIALS)
    both = credentials([OTHER_CLUSTER_KEY, CLUSTER_KEY])
    assert both.certificate == credentials([OTHER_CLUSTER_KEY]).certificate
    assert both.trusted == both.certificate + NODE_CREDENTIALS.certificate


@on_loop
async def test_relay_encrypts_reads_and_writes_on_wire(
    place: NbdSandbox,
) -> None:
    leg, heard = place.export(tls=True), bytearray()
    place.image.write_bytes(SECRET + bytes(IMAGE_BYTES - len(SECRET)))
    await place.server(leg, NODE_CREDENTIALS).start()
    async with (
        capturing_proxy(leg.port, heard) as port,
        await open_via_relay(place, leg, NODE_CREDENTIALS, port=port) as session,
    ):
        assert session.size_bytes == IMAGE_BYTES
        assert (await session.read(0, 2 << 20)).startswith(SECRET)
        with session.detach(user_timeout_ms=5_000) as sock:
            await asyncio.to_thread(_write, sock, 4_096, SECRET)
    assert place.image.read_bytes()[4_096:].startswith(SECRET)
    assert len(heard) > 2 << 20
    assert heard.startswith(GREETING)  # This proves that the proxy captured the session.
    assert SECRET[:28] not in heard
    # The name precedes the data, whose ciphertext contains any four bytes in one of 2,048 runs.
    assert b"dir1" not in heard[: -(2 << 20)]


def _write(sock: socket.socket, offset: int, data: bytes) -> None:
    """Send an NBD write on a detached socket and check the reply, as the kernel would."""
    sock.settimeout(TIMEOUT_S)
    sock.sendall(struct.pack(">IHHQQI", 0x25609513, 0, 1, 7, offset, len(data)) + data)
    assert sock.recv(16, socket.MSG_WAITALL) == struct.pack(">IIQ", 0x67446698, 0, 7)


@on_loop
async def test_data_is_visible_on_wire_without_tls(place: NbdSandbox) -> None:
    leg, heard = place.export(), bytearray()
    place.image.write_bytes(SECRET + bytes(IMAGE_BYTES - len(SECRET)))
    await place.server(leg).start()
    async with (
        capturing_proxy(leg.port, heard) as port,
        await open_via_relay(place, leg, None, port=port) as session,
    ):
        await session.read(0, 4_096)
    assert SECRET in heard


@on_loop
async def test_both_ends_reject_key_of_another_cluster(place: NbdSandbox) -> None:
    leg, strange = place.export(tls=True), credentials([OTHER_CLUSTER_KEY])
    await place.server(leg, NODE_CREDENTIALS).start()
    with pytest.raises(
        NbdError, match=r"TLS error: certificate verify failed. Check that all nodes have the same"
    ):
        await open_via_relay(place, leg, strange)
    # This client trusts the server's certificate, but the server must still reject the client's.
    gullible = RelayCredentials(strange.certificate, strange.private_key, NODE_CREDENTIALS.trusted)
    with pytest.raises(NbdError, match=r"TLS|closed the connection|reset"):
        await open_via_relay(place, leg, gullible)
    async with await open_via_relay(place, leg, NODE_CREDENTIALS) as session:
        assert len(await session.read(0, 512)) == 512


@on_loop
async def test_running_server_accepts_old_and_new_key_after_rotation(place: NbdSandbox) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE_CREDENTIALS).start()
    rotated = place.server(leg, credentials([OTHER_CLUSTER_KEY, CLUSTER_KEY]))
    assert await rotated.is_running()
    with pytest.raises(NbdError):
        await open_via_relay(
            place, leg, credentials([OTHER_CLUSTER_KEY, CLUSTER_KEY])
        )  # The server has not loaded the new key yet.
    await rotated.update_credentials()
    for secrets in ([CLUSTER_KEY, OTHER_CLUSTER_KEY], [OTHER_CLUSTER_KEY, CLUSTER_KEY], [OTHER_CLUSTER_KEY]):
        async with await open_via_relay(place, leg, credentials(secrets)) as session:
            assert len(await session.read(0, 512)) == 512


@on_loop
async def test_tls_mismatch_error_explains_which_end_lacks_tls(place: NbdSandbox) -> None:
    closed, clear = place.export(tls=True), place.export("dir2")
    await place.server(closed, NODE_CREDENTIALS).start()
    await place.server(clear).start()
    with pytest.raises(NbdError, match=r"requires TLS\. Check that `tls` is the same"):
        await negotiate("127.0.0.1", closed.port, "dir1", timeout_s=TIMEOUT_S)
    with pytest.raises(NbdError, match=r"requires TLS\. Check that `tls` is the same"):
        await open_via_relay(place, closed, None)
    with pytest.raises(NbdError, match=r"does not offer TLS\. Run `kage mirror encrypt`$"):
        await open_via_relay(place, clear, NODE_CREDENTIALS)


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (b"", "closed the connection"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "not an NBD server"),
        (GREETING + struct.pack(">QIII", 0x3E889045565A9, 5, 1, 0) + bytes(99), "TLS error: "),
        (GREETING + struct.pack(">QIII", 0x3E889045565A9, 5, (1 << 31) + 1, 0), "does not offer TLS"),
    ],
)
@on_loop
async def test_relay_reports_malformed_server_handshake_and_exits(
    place: NbdSandbox, script: bytes, reason: str
) -> None:
    with (
        scripted_server(script) as port,
        pytest.raises(NbdError, match=rf"^127\.0\.0\.1:\d+/dir1: .*{reason}"),
    ):
        await open_via_relay(place, place.export(tls=True), NODE_CREDENTIALS, port=port)
    await until(lambda: not relay_pids(place))


@on_loop
async def test_relay_times_out_on_silent_server(place: NbdSandbox) -> None:
    with (
        scripted_server(GREETING, then="silence") as port,
        pytest.raises(NbdError, match=r"no response within 0\.3 s"),
    ):
        await open_via_relay(place, place.export(tls=True), NODE_CREDENTIALS, port=port, timeout_s=0.3)


@on_loop
async def test_open_raises_if_relay_cannot_start(place: NbdSandbox) -> None:
    place.runtime.write_text("no directory")
    with pytest.raises((NbdError, OSError)):
        await open_via_relay(place, place.export(), NODE_CREDENTIALS)


@on_loop
async def test_unusable_runtime_directory_does_not_end_the_task_of_the_spare_relay(place: NbdSandbox) -> None:
    place.runtime.write_text("no directory")
    log = list[str]()
    keeping = asyncio.create_task(place.relays().keep_ready("dir1", log.append))
    await until(lambda: bool(log) or keeping.done())
    assert keeping.cancel()
    assert "cannot start a spare relay" in log[0]


@on_loop
async def test_relay_is_daemonized_and_exits_when_socket_closes(place: NbdSandbox) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE_CREDENTIALS).start()
    session = await open_via_relay(place, leg, NODE_CREDENTIALS)
    (pid,) = relay_pids(place)
    assert os.getsid(pid) != os.getsid(0)
    assert "PRIVATE" not in cmdline(pid)
    assert os.listdir(place.runtime / ".relay") == []  # noqa: PTH208
    with session.detach(user_timeout_ms=5_000) as sock:
        await wait_for_processes(place, leg, children=1)
        assert relay_pids(place) == [pid]
        assert sock.family == socket.AF_UNIX
    await until(lambda: not relay_pids(place))
    await wait_for_processes(place, leg)  # The server's connection process has exited too.


@on_loop
async def test_prestarted_relay_serves_next_session_and_is_not_leaked(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recovery_kits.mirror.relay.launcher._SPARE_DELAY_S", 0)
    leg, relays, log = place.export(tls=True), place.relays(NODE_CREDENTIALS), list[str]()
    await place.server(leg, NODE_CREDENTIALS).start()
    keeping = asyncio.create_task(relays.keep_ready(leg.name, log.append))
    await until(lambda: started_relays(place) == 1)
    (ready,) = relay_pids(place)
    address = ("127.0.0.1", leg.port, leg.name)
    async with await relays.open(*address, timeout_s=TIMEOUT_S, user_timeout_ms=5_000) as session:
        await until(lambda: started_relays(place) == 2)
        os.kill(next(pid for pid in relay_pids(place) if pid != ready), signal.SIGKILL)
        assert len(await session.read(0, 512)) == 512  # The prestarted relay serves this read.
        keeping.cancel()
        await asyncio.wait({keeping})
    await until(lambda: not relay_pids(place))
    assert log == []


@on_loop
async def test_first_spare_relay_is_delayed_after_a_connection(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recovery_kits.mirror.relay.launcher._SPARE_DELAY_S", 600)
    leg = place.export(tls=True)
    relays = place.relays(NODE_CREDENTIALS)
    await place.server(leg, NODE_CREDENTIALS).start()
    address = ("127.0.0.1", leg.port, leg.name)
    async with await relays.open(*address, timeout_s=TIMEOUT_S, user_timeout_ms=5_000):
        monkeypatch.setattr(relays, "_start", start := AsyncMock())
        keeping = asyncio.create_task(relays.keep_ready(leg.name, print))
        await asyncio.wait({keeping}, timeout=0.05)
        assert keeping.cancel()
    start.assert_not_called()


@pytest.mark.parametrize("who", ["relay", "server"])
@on_loop
async def test_killing_relay_or_server_closes_kernel_socket(place: NbdSandbox, who: str) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE_CREDENTIALS).start()
    session = await open_via_relay(place, leg, NODE_CREDENTIALS)
    assert len(await session.read(0, 512)) == 512
    _, served = await wait_for_processes(place, leg, children=1)
    (pid,) = relay_pids(place)
    with session.detach(user_timeout_ms=5_000) as sock:
        os.kill(pid if who == "relay" else served.pid, signal.SIGKILL)
        sock.settimeout(TIMEOUT_S)
        assert await asyncio.to_thread(_is_closed, sock)
    await until(lambda: not relay_pids(place))
    async with await open_via_relay(place, leg, NODE_CREDENTIALS) as again:
        assert len(await again.read(0, 512)) == 512


def _is_closed(sock: socket.socket) -> bool:
    try:
        return sock.recv(1) == b""
    except ConnectionResetError:
        return True
