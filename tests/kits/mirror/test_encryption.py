"""Tests for network access to a replica: mutual TLS, and plaintext compatibility with the first release."""

import asyncio
import contextlib
import os
import signal
import socket
import struct
from dataclasses import replace
from pathlib import Path

import pytest

from recovery_kits.mirror.encryption import Encryption
from recovery_kits.mirror.nbd.negotiation import Session, greet, negotiate, request_tls, select_export
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import create_client_wire
from recovery_kits.mirror.relay.dial import create_tls_context
from recovery_kits.mirror.replication.link import Link
from recovery_kits.mirror.server.acceptor import Acceptor
from recovery_kits.mirror.server.export import Export
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.nbd_servers import GREETING, IMAGE_BYTES, NbdSandbox, scripted_server
from tests.kits.mirror.relay.helpers import CLUSTER_KEY, NODE_CREDENTIALS, SECRET, TIMEOUT_S, open_via_relay
from tests.kits.mirror.server.helpers import wait_for_processes
from tests.support.capabilities import ROOT, needs
from tests.support.waiting import on_loop

pytestmark = pytest.mark.slow

SOURCE, THIRD, NOBODY = "127.0.0.1", "127.0.0.3", 65_534

START_TLS = struct.pack(">I8sII", 1, b"IHAVEOPT", 5, 0)
GARBAGE = (
    b"GET / HTTP/1.1\r\nHost: db-02.example.com\r\n\r\n",
    struct.pack(">I8sII", 1, b"IHAVEOPT", 7, 1 << 31),  # An option with an oversized length.
    START_TLS,
    START_TLS + bytes(range(256)),
    struct.pack(">I", 1) + struct.pack(">8sII", b"IHAVEOPT", 3, 0) * 99,
)


def marker_path(place: NbdSandbox) -> Path:
    """Return the path of the marker file that records that the target requires TLS."""
    return place.image.with_name("dir1.tls")


def default_export(place: NbdSandbox) -> Export:
    """Return the export that a target uses when `tls` is not set in the configuration."""
    return replace(place.export(peers=(SOURCE, THIRD)), note=str(marker_path(place)))


async def plaintext_session(leg: Export, source: str = SOURCE) -> Session:
    return await negotiate("127.0.0.1", leg.port, leg.name, timeout_s=TIMEOUT_S, local=source)


async def link(place: NbdSandbox, leg: Export, *, require_tls: bool = False) -> Link:
    """Return the source's `Link` to an export on loopback. With `require_tls`, the source never uses
    plaintext.
    """
    encryption = Encryption(place.image.with_name("source.tls"), lambda: (CLUSTER_KEY,), None)
    if require_tls:
        await encryption.require_tls()
    relays = place.relays(encryption.credentials(), requires_tls=lambda: encryption.required)
    spec = replace(
        SPEC, tag=leg.name, port=leg.port, own_addresses=(SOURCE,), peers={"db-02": ("127.0.0.1",)}
    )
    return Link(spec, "db-02", relays)


@on_loop
async def test_unauthenticated_connections_neither_displace_nor_block_client(place: NbdSandbox) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE_CREDENTIALS).start()
    async with await open_via_relay(place, leg, NODE_CREDENTIALS) as session:
        before = await wait_for_processes(place, leg, children=1)
        strangers = [socket.create_connection(("127.0.0.1", leg.port), TIMEOUT_S) for _ in range(100)]
        for stranger, said in zip(reversed(strangers), GARBAGE, strict=False):
            stranger.sendall(said)
        with pytest.raises(NbdError, match="requires TLS"):
            await plaintext_session(leg)
        assert len(await session.read(0, 512)) == 512
        assert await wait_for_processes(place, leg, children=1) == before
        # The unauthenticated connections do not block a new session either.
        async with await open_via_relay(place, leg, NODE_CREDENTIALS) as second:
            assert len(await second.read(0, 512)) == 512
        for each in strangers:
            each.close()


@on_loop
async def test_older_connection_authenticating_late_does_not_displace_newer_client(place: NbdSandbox) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE_CREDENTIALS).start()
    late = create_client_wire("127.0.0.1", leg.port, leg.name, TIMEOUT_S)
    await late.connect("127.0.0.1", leg.port, None)
    async with await open_via_relay(place, leg, NODE_CREDENTIALS) as session:
        await greet(late)
        await request_tls(late)
        reader, writer = await asyncio.open_connection(
            sock=late.release(), ssl=create_tls_context(NODE_CREDENTIALS), server_hostname=""
        )
        assert await reader.read(1) == b""
        writer.close()
        assert len(await session.read(0, 512)) == 512


@on_loop
async def test_simultaneous_clients_leave_exactly_one_connection_process(place: NbdSandbox) -> None:
    """A process that the listener lost track of could still write while its successor does."""
    leg = default_export(place)
    await place.server(leg, NODE_CREDENTIALS).start()
    results = await asyncio.gather(*(plaintext_session(leg) for _ in range(12)), return_exceptions=True)
    await wait_for_processes(place, leg, children=1)
    working = 0
    for session in (result for result in results if isinstance(result, Session)):
        async with session:
            with contextlib.suppress(NbdError):
                working += len(await session.read(0, 512)) == 512
    assert working == 1


@on_loop
async def test_listener_exits_after_an_unexpected_error_so_that_the_agent_restarts_it(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_arguments: object) -> int:
        raise MemoryError

    monkeypatch.setattr("recovery_kits.mirror.server.connection.spawn", fail)
    monkeypatch.setattr("recovery_kits.mirror.server.acceptor.disable_core_dumps", lambda: None)
    leg = default_export(place)
    with socket.create_server(("127.0.0.1", leg.port)) as listener:
        listener.setblocking(False)
        running = asyncio.create_task(asyncio.to_thread(Acceptor(leg, place.runtime).run, [listener]))
        with pytest.raises(NbdError):
            await plaintext_session(leg)
        with pytest.raises(ExceptionGroup):
            await running


@on_loop
async def test_pending_plaintext_connection_is_rejected_after_first_tls_session(
    place: NbdSandbox,
) -> None:
    leg = default_export(place)
    await place.server(leg, NODE_CREDENTIALS).start()
    source, stranger = (create_client_wire("127.0.0.1", leg.port, leg.name, TIMEOUT_S) for _ in range(2))
    for each in (source, stranger):
        await each.connect("127.0.0.1", leg.port, None)
        await greet(each)
    await request_tls(source)
    await source.start_tls(create_tls_context(NODE_CREDENTIALS))
    await select_export(source, leg.name)
    with pytest.raises(NbdError, match="requires TLS"):
        await select_export(stranger, leg.name)
    source.close()
    stranger.close()


@on_loop
async def test_plaintext_source_is_served_until_first_tls_session(place: NbdSandbox) -> None:
    leg = default_export(place)
    await place.server(leg, NODE_CREDENTIALS).start()
    async with await plaintext_session(leg) as session:
        assert (await session.read(512, 4)) == b"\0\0\0\1"
        await session.rewrite(0, 4_096)
    assert not marker_path(place).exists()
    async with await open_via_relay(place, leg, NODE_CREDENTIALS) as session:
        assert len(await session.read(0, 512)) == 512
    await place.server(leg, NODE_CREDENTIALS).stop()
    await place.server(leg, NODE_CREDENTIALS).start()  # Restart the server, as after a power cut.
    for source in (SOURCE, THIRD):
        with pytest.raises(NbdError, match="requires TLS"):
            await plaintext_session(leg, source)


@on_loop
async def test_plaintext_server_keeps_running_until_mirror_is_encrypted(place: NbdSandbox) -> None:
    leg = default_export(place)
    assert '"note"' not in leg.without_optional_tls.to_json(), "that release would take it for a stranger's"
    await place.server(leg.without_optional_tls).start()
    async with await plaintext_session(leg) as session:
        await place.server(leg, NODE_CREDENTIALS, accept_cleartext=True).start()
        assert len(await session.read(0, 512)) == 512
        assert await place.server(leg, NODE_CREDENTIALS).idle_cleartext_turnover() is None
        await place.server(leg, NODE_CREDENTIALS).start()
        with pytest.raises(NbdError):
            await session.read(0, 512)


@on_loop
async def test_short_lived_connections_to_plaintext_server_are_detected(place: NbdSandbox) -> None:
    leg = default_export(place)
    server, source = (
        place.server(leg, NODE_CREDENTIALS, accept_cleartext=True),
        await link(place, leg, require_tls=True),
    )
    await place.server(leg.without_optional_tls).start()
    seen = set[int]()
    for _ in range(3):
        with pytest.raises(NbdError, match="does not offer TLS"):
            await source.open(timeout_s=TIMEOUT_S)
        await wait_for_processes(place, leg)  # Wait for the connection process to exit.
        while (
            came := await server.idle_cleartext_turnover()
        ) is None:  # The server of another test may still be exiting.
            pass
        seen.add(came)
    assert len(seen) == 3
    async with await plaintext_session(leg):
        assert await server.idle_cleartext_turnover() is None
    await server.stop()
    await server.start()
    assert await server.idle_cleartext_turnover() is None
    async with await source.open(timeout_s=TIMEOUT_S) as session:
        assert len(await session.read(0, 512)) == 512
    assert marker_path(place).exists()


@on_loop
async def test_source_uses_plaintext_until_target_requires_tls(place: NbdSandbox) -> None:
    leg = default_export(place)
    await place.server(leg, NODE_CREDENTIALS).start()
    source = await link(place, leg)
    async with await source.open(timeout_s=TIMEOUT_S) as session:
        assert len(await session.read(0, 512)) == 512
    assert not marker_path(place).exists()
    marker_path(place).touch()  # This is the effect of `kage mirror encrypt`.
    await place.server(leg, NODE_CREDENTIALS).stop()
    await place.server(leg, NODE_CREDENTIALS).start()
    async with await source.open(timeout_s=TIMEOUT_S) as session:
        assert len(await session.read(0, 512)) == 512


@on_loop
async def test_source_rejects_downgrade_after_target_has_used_tls(place: NbdSandbox) -> None:
    """Another process could listen on the port while the disk server is down.

    The source must reject a plaintext server even before it has written its own TLS marker file.
    """
    leg = default_export(place)
    marker_path(place).touch()
    await place.server(leg, NODE_CREDENTIALS).start()
    source = await link(place, leg)
    async with await source.open(timeout_s=TIMEOUT_S) as session:
        assert len(await session.read(0, 512)) == 512
    await place.server(leg, NODE_CREDENTIALS).stop()
    await place.server(leg.without_optional_tls).start()
    with pytest.raises(NbdError, match="does not offer TLS"):
        await source.open(timeout_s=TIMEOUT_S)


@on_loop
async def test_source_requiring_tls_rejects_server_without_tls(place: NbdSandbox) -> None:
    """Any user on the target's host can listen on the port while the disk server is not running."""
    no_tls = struct.pack(">QIII", 0x3E889045565A9, 5, (1 << 31) + 1, 0)
    with scripted_server(GREETING + no_tls, then="silence") as port:
        source = await link(place, replace(default_export(place), port=port), require_tls=True)
        with pytest.raises(NbdError, match="does not offer TLS"):
            await source.open(timeout_s=TIMEOUT_S)


@needs(ROOT)
@on_loop
async def test_unprivileged_user_on_peer_cannot_read_encrypted_replica(place: NbdSandbox) -> None:
    place.image.write_bytes(SECRET + bytes(IMAGE_BYTES - len(SECRET)))
    leg, clear = default_export(place), place.export("dir2")
    await place.server(leg, NODE_CREDENTIALS).start()
    await place.server(clear).start()
    async with await open_via_relay(place, leg, NODE_CREDENTIALS) as session:
        assert SECRET[:28] not in await read_as_unprivileged_user(leg)
        assert (await session.read(0, len(SECRET))) == SECRET
    assert SECRET[:28] in await read_as_unprivileged_user(clear, TIMEOUT_S), (
        "it can read where there is no TLS"
    )


async def read_as_unprivileged_user(leg: Export, timeout_s: float = 2.0) -> bytes:
    """Request the export and its first 512 bytes in plaintext as an unprivileged user, and return the
    response.

    Stop reading when `SECRET` appears or after `timeout_s`.
    """
    name = leg.name.encode()
    go = struct.pack(">I8sIII", 1, b"IHAVEOPT", 7, len(name) + 6, len(name)) + name + bytes(2)
    read = struct.pack(">IHHQQI", 0x25609513, 0, 0, 1, 0, 512)
    escaped = "".join(f"\\x{byte:02x}" for byte in go + read)
    script = (
        f"exec 3<>/dev/tcp/127.0.0.1/{leg.port}; printf '{escaped}' >&3; exec timeout {timeout_s} cat <&3"
    )
    process = await asyncio.create_subprocess_exec(
        *("bash", "-c", script),
        stdout=asyncio.subprocess.PIPE,
        user=NOBODY,
        group=NOBODY,
        extra_groups=(),
        process_group=0,
    )
    assert process.stdout is not None
    received = b""
    while SECRET[:28] not in received and (piece := await process.stdout.read(65_536)):
        received += piece
    with contextlib.suppress(ProcessLookupError):
        # Kill the group, because timeout(1) does not forward a signal that arrives right after its fork.
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
    assert received.startswith(GREETING), "it did reach the server"
    return received
