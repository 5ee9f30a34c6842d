"""Tests for network access to a replica: mutual TLS, and plaintext compatibility with the first release."""

from __future__ import annotations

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
from recovery_kits.mirror.nbd.negotiation import Session, agree, ask_for_tls, greet, negotiate
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import dialling
from recovery_kits.mirror.relay.dial import trust
from recovery_kits.mirror.replication.link import Link
from recovery_kits.mirror.server.acceptor import Acceptor
from recovery_kits.mirror.server.export import Export
from tests.kits.mirror.keeper_world import PLACE
from tests.kits.mirror.nbd_servers import GREETING, IMAGE_BYTES, Place, saying
from tests.kits.mirror.relay.helpers import LIMIT_S, NODE, OURS, SECRET, opened
from tests.kits.mirror.server.helpers import processes
from tests.support.waiting import on_loop

SOURCE, THIRD, NOBODY = "127.0.0.1", "127.0.0.3", 65_534

START_TLS = struct.pack(">I8sII", 1, b"IHAVEOPT", 5, 0)
GARBAGE = (
    b"GET / HTTP/1.1\r\nHost: db-02.example.com\r\n\r\n",
    struct.pack(">I8sII", 1, b"IHAVEOPT", 7, 1 << 31),  # An option with an oversized length.
    START_TLS,
    START_TLS + bytes(range(256)),
    struct.pack(">I", 1) + struct.pack(">8sII", b"IHAVEOPT", 3, 0) * 99,
)


def note(place: Place) -> Path:
    """Return the path of the marker file that records that the target requires TLS."""
    return place.image.with_name("dir1.tls")


def served(place: Place) -> Export:
    """Return the export that a target uses when `tls` is not set in the configuration."""
    return replace(place.export(peers=(SOURCE, THIRD)), note=str(note(place)))


async def in_the_clear(leg: Export, source: str = SOURCE) -> Session:
    return await negotiate("127.0.0.1", leg.port, leg.name, limit_s=LIMIT_S, local=source)


async def link(place: Place, leg: Export, *, noted: bool = False) -> Link:
    """Return the source's `Link` to an export on loopback. With `require_tls`, the source never uses
    plaintext.
    """
    encryption = Encryption(place.image.with_name("source.tls"), lambda: (OURS,), None)
    if noted:
        await encryption.demand()
    relays = place.relays(encryption.credentials(), only_tls=lambda: encryption.only)
    spec = replace(
        PLACE, tag=leg.name, port=leg.port, own_addresses=(SOURCE,), peers={"db-02": ("127.0.0.1",)}
    )
    return Link(spec, "db-02", relays)


@on_loop
async def test_unauthenticated_connections_neither_displace_nor_block_client(place: Place) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE).start()
    async with await opened(place, leg, NODE) as session:
        before = await processes(place, leg, children=1)
        strangers = [socket.create_connection(("127.0.0.1", leg.port), LIMIT_S) for _ in range(100)]
        for stranger, said in zip(reversed(strangers), GARBAGE, strict=False):
            stranger.sendall(said)
        with pytest.raises(NbdError, match="wants TLS"):
            await in_the_clear(leg)
        assert len(await session.read(0, 512)) == 512
        assert await processes(place, leg, children=1) == before
        # The unauthenticated connections do not block a new session either.
        async with await opened(place, leg, NODE) as second:
            assert len(await second.read(0, 512)) == 512
        for each in strangers:
            each.close()


@on_loop
async def test_older_connection_authenticating_late_does_not_displace_newer_client(place: Place) -> None:
    leg = place.export(tls=True)
    await place.server(leg, NODE).start()
    late = dialling("127.0.0.1", leg.port, leg.name, LIMIT_S)
    await late.connect("127.0.0.1", leg.port, None)
    async with await opened(place, leg, NODE) as session:
        await greet(late)
        await ask_for_tls(late)
        reader, writer = await asyncio.open_connection(
            sock=late.release(), ssl=trust(NODE), server_hostname=""
        )
        assert await reader.read(1) == b""
        writer.close()
        assert len(await session.read(0, 512)) == 512


@on_loop
async def test_simultaneous_clients_leave_exactly_one_connection_process(place: Place) -> None:
    """A process that the listener lost track of could still write while its successor does."""
    leg = served(place)
    await place.server(leg, NODE).start()
    results = await asyncio.gather(*(in_the_clear(leg) for _ in range(12)), return_exceptions=True)
    await processes(place, leg, children=1)
    working = 0
    for session in (result for result in results if isinstance(result, Session)):
        async with session:
            with contextlib.suppress(NbdError):
                working += len(await session.read(0, 512)) == 512
    assert working == 1


@on_loop
async def test_listener_exits_after_an_unexpected_error_so_that_the_agent_restarts_it(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_arguments: object) -> int:
        raise MemoryError

    monkeypatch.setattr("recovery_kits.mirror.server.connection.spawn", fail)
    monkeypatch.setattr("recovery_kits.mirror.server.acceptor.keep_from_dumps", lambda: None)
    leg = served(place)
    with socket.create_server(("127.0.0.1", leg.port)) as listener:
        listener.setblocking(False)
        running = asyncio.create_task(asyncio.to_thread(Acceptor(leg, place.runtime).run, [listener]))
        with pytest.raises(NbdError):
            await in_the_clear(leg)
        with pytest.raises(ExceptionGroup):
            await running


@on_loop
async def test_pending_plaintext_connection_is_rejected_after_first_tls_session(
    place: Place,
) -> None:
    leg = served(place)
    await place.server(leg, NODE).start()
    source, stranger = (dialling("127.0.0.1", leg.port, leg.name, LIMIT_S) for _ in range(2))
    for each in (source, stranger):
        await each.connect("127.0.0.1", leg.port, None)
        await greet(each)
    await ask_for_tls(source)
    await source.secure(trust(NODE))
    await agree(source, leg.name)
    with pytest.raises(NbdError, match="wants TLS"):
        await agree(stranger, leg.name)
    source.close()
    stranger.close()


@on_loop
async def test_plaintext_source_is_served_until_first_tls_session(place: Place) -> None:
    leg = served(place)
    await place.server(leg, NODE).start()
    async with await in_the_clear(leg) as session:
        assert (await session.read(512, 4)) == b"\0\0\0\1"
        await session.rewrite(0, 4_096)
    assert not note(place).exists()
    async with await opened(place, leg, NODE) as session:
        assert len(await session.read(0, 512)) == 512
    await place.server(leg, NODE).stop()
    await place.server(leg, NODE).start()  # Restart the server, as after a power cut.
    for source in (SOURCE, THIRD):
        with pytest.raises(NbdError, match="wants TLS"):
            await in_the_clear(leg, source)


@on_loop
async def test_plaintext_server_keeps_running_until_mirror_is_encrypted(place: Place) -> None:
    leg = served(place)
    assert '"note"' not in leg.clear.text(), "that release would take it for a stranger's"
    await place.server(leg.clear).start()
    async with await in_the_clear(leg) as session:
        await place.server(leg, NODE, or_clear=True).start()
        assert len(await session.read(0, 512)) == 512
        assert await place.server(leg, NODE).in_vain() is None
        await place.server(leg, NODE).start()
        with pytest.raises(NbdError):
            await session.read(0, 512)


@on_loop
async def test_short_lived_connections_to_plaintext_server_are_detected(place: Place) -> None:
    leg = served(place)
    server, source = place.server(leg, NODE, or_clear=True), await link(place, leg, noted=True)
    await place.server(leg.clear).start()
    seen = set[int]()
    for _ in range(3):
        with pytest.raises(NbdError, match="has no TLS"):
            await source.open(limit_s=LIMIT_S)
        await processes(place, leg)  # Wait for the connection process to exit.
        while (came := await server.in_vain()) is None:  # The server of another test may still be exiting.
            pass
        seen.add(came)
    assert len(seen) == 3
    async with await in_the_clear(leg):
        assert await server.in_vain() is None
    await server.stop()
    await server.start()
    assert await server.in_vain() is None
    async with await source.open(limit_s=LIMIT_S) as session:
        assert len(await session.read(0, 512)) == 512
    assert note(place).exists()


@on_loop
async def test_source_uses_plaintext_until_target_requires_tls(place: Place) -> None:
    leg = served(place)
    await place.server(leg, NODE).start()
    source = await link(place, leg)
    async with await source.open(limit_s=LIMIT_S) as session:
        assert len(await session.read(0, 512)) == 512
    assert not note(place).exists()
    note(place).touch()  # This is the effect of `kage mirror encrypt`.
    await place.server(leg, NODE).stop()
    await place.server(leg, NODE).start()
    async with await source.open(limit_s=LIMIT_S) as session:
        assert len(await session.read(0, 512)) == 512


@on_loop
async def test_source_rejects_downgrade_after_target_has_used_tls(place: Place) -> None:
    """Another process could listen on the port while the disk server is down.

    The source must reject a plaintext server even before it has written its own TLS marker file.
    """
    leg = served(place)
    note(place).touch()
    await place.server(leg, NODE).start()
    source = await link(place, leg)
    async with await source.open(limit_s=LIMIT_S) as session:
        assert len(await session.read(0, 512)) == 512
    await place.server(leg, NODE).stop()
    await place.server(leg.clear).start()
    with pytest.raises(NbdError, match="has no TLS"):
        await source.open(limit_s=LIMIT_S)


@on_loop
async def test_source_requiring_tls_rejects_server_without_tls(place: Place) -> None:
    """Any user on the target's host can listen on the port while the disk server is not running."""
    no_tls = struct.pack(">QIII", 0x3E889045565A9, 5, (1 << 31) + 1, 0)
    with saying(GREETING + no_tls, then="silence") as port:
        source = await link(place, replace(served(place), port=port), noted=True)
        with pytest.raises(NbdError, match="has no TLS"):
            await source.open(limit_s=LIMIT_S)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch to another user")
@on_loop
async def test_unprivileged_user_on_peer_cannot_read_encrypted_replica(place: Place) -> None:
    place.image.write_bytes(SECRET + bytes(IMAGE_BYTES - len(SECRET)))
    leg, clear = served(place), place.export("dir2")
    await place.server(leg, NODE).start()
    await place.server(clear).start()
    async with await opened(place, leg, NODE) as session:
        assert SECRET[:28] not in await read_by_hand(leg)
        assert (await session.read(0, len(SECRET))) == SECRET
    assert SECRET[:28] in await read_by_hand(clear, LIMIT_S), "it can read where there is no TLS"


async def read_by_hand(leg: Export, within_s: float = 2.0) -> bytes:
    """Request the export and its first 512 bytes in plaintext as an unprivileged user, and return the
    response.

    Stop reading when `SECRET` appears or after `timeout_s`.
    """
    name = leg.name.encode()
    go = struct.pack(">I8sIII", 1, b"IHAVEOPT", 7, len(name) + 6, len(name)) + name + bytes(2)
    read = struct.pack(">IHHQQI", 0x25609513, 0, 0, 1, 0, 512)
    escaped = "".join(f"\\x{byte:02x}" for byte in go + read)
    script = f"exec 3<>/dev/tcp/127.0.0.1/{leg.port}; printf '{escaped}' >&3; exec timeout {within_s} cat <&3"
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
