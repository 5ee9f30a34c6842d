"""Tests for `Link`: choosing a comm path, and recovering a connection's state after an agent restart."""

import asyncio
import errno
import socket
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from recovery_kits.linux.sockets import connected
from recovery_kits.mirror.nbd import devices
from recovery_kits.mirror.nbd.io_stats import IoCounters
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.replication.leg_health import LegHealth
from recovery_kits.mirror.replication.link import Link, former_peers
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.nbd_servers import NbdSandbox
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.support.waiting import on_loop


@pytest.mark.parametrize(("address", "other"), [("127.0.0.1", "127.0.0.2"), ("::1", "fd00::1")])
@pytest.mark.parametrize("has_inet_diag", [True, False])
def test_connected_finds_address_of_established_connection(
    monkeypatch: pytest.MonkeyPatch, address: str, other: str, has_inet_diag: bool
) -> None:
    # The table in /proc lists every connection of the host, so it is only the fallback.
    unusable = "_sockets" if has_inet_diag else "request"
    monkeypatch.setattr(f"recovery_kits.linux.sockets.{unusable}", MagicMock(side_effect=FileNotFoundError))
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.create_server((address, 0), family=family) as server:
        port = server.getsockname()[1]
        assert connected((other, address), port) is None
        with socket.create_connection((address, port)):
            assert connected((other, address), port) == address
            assert connected((other,), port) is None
            assert connected((address,), 1) is None


def test_link_detects_connection_that_died_while_agent_was_down(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(devices, "find", lambda _identifier: 0)
    with socket.create_server(("127.0.0.1", 0)) as server:
        here = replace(SPEC, port=server.getsockname()[1], peers={"db-02": ("127.0.0.1",)})
        with socket.create_connection(server.getsockname()):
            alive = Link(here, "db-02", place.relays())
            alive.find_device()
        dead = Link(here, "db-02", place.relays())
        dead.find_device()
    assert not alive.dead
    assert dead.dead


@pytest.mark.slow
@pytest.mark.parametrize(
    ("preferred", "listening", "used"),
    [
        (0, ("127.0.0.1", "127.0.0.2"), "127.0.0.1"),
        (1, ("127.0.0.1", "127.0.0.2"), "127.0.0.2"),
        (1, ("127.0.0.1",), "127.0.0.1"),
    ],
)
@on_loop
async def test_link_uses_the_replication_comm_path_and_falls_back_to_another(
    place: NbdSandbox, preferred: int, listening: tuple[str, ...], used: str
) -> None:
    sources = ("127.0.0.3", "127.0.0.4")
    leg = replace(place.export(peers=sources), listen=listening)
    await place.server(leg).start()
    here = replace(
        SPEC,
        tag=leg.name,
        port=leg.port,
        own_addresses=sources,
        peers={"db-02": ("127.0.0.1", "127.0.0.2")},
        preferred_path=preferred,
    )
    link = Link(here, "db-02", place.relays(requires_tls=lambda: False))
    async with await link.open(timeout_s=20):
        assert link.address == used
        assert link.preferred_address == here.peers["db-02"][preferred]


@on_loop
async def test_poll_during_reconnect_of_adopted_device_does_not_mark_new_connection_dead(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    link = Link(replace(SPEC, runtime=tmp_path), "db-02", place.relays())
    link.index = 0
    monkeypatch.setattr(link, "io_counters", lambda: IoCounters(1, 0))
    health, times = LegHealth(SPEC, lambda: None), iter(range(0, SPEC.dead_after_ms, 100))

    async def poll(*_args, **_kwargs):
        health.update(next(times), link, in_sync=True, excluded=False)

    while not link.dead:
        await poll()
    monkeypatch.setattr(devices, "reconfigure", poll)
    await link.reconnect(MagicMock())
    assert not link.dead


@on_loop
async def test_reconnect_that_was_too_early_for_the_kernel_is_retried_on_the_working_address(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    failed, working = addresses = ("127.0.0.1", "127.0.0.2")
    link = Link(replace(SPEC, runtime=tmp_path, peers={"db-02": addresses}), "db-02", place.relays())
    link.index = 0
    monkeypatch.setattr(link, "_negotiate", AsyncMock(return_value=MagicMock()))
    too_early = NbdError("nbd0", "the old connection is alive", errno.EALREADY)
    monkeypatch.setattr(devices, "reconfigure", AsyncMock(side_effect=[too_early, None]))
    with pytest.raises(NbdError):
        await link.reconnect(await link.open_next_address(timeout_s=1))
    assert not link.events_complete

    await link.reconnect(await link.open_next_address(timeout_s=1))
    assert link.address == working
    await link.open_next_address(timeout_s=1)
    assert link.address == failed


@on_loop
async def test_cancelled_reconnect_leaves_the_connection_in_doubt(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = Link(SPEC, "db-02", place.relays())
    link.index = 0
    monkeypatch.setattr(devices, "reconfigure", AsyncMock(side_effect=asyncio.CancelledError))
    with pytest.raises(asyncio.CancelledError):
        await link.reconnect(MagicMock())
    assert not link.events_complete


def link_with_fake_servers(
    monkeypatch: pytest.MonkeyPatch, mode: str, direct: AsyncMock, relayed: AsyncMock
) -> Link:
    """Return a cleartext link that gets its sessions from `direct` and, through a relay, from `relayed`."""
    monkeypatch.setattr("recovery_kits.mirror.replication.link.negotiate", direct)
    return Link(replace(SPEC, mode=mode), "db-02", MagicMock(requires_tls=lambda: False, open=relayed))


@pytest.mark.parametrize("mode", ["sync", "async"])
@on_virtual_loop
async def test_cleartext_connection_uses_a_relay_only_in_async_mode(
    monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    direct, relayed = (AsyncMock(return_value=MagicMock(description=f"{mode} ")) for _ in range(2))
    session = await link_with_fake_servers(monkeypatch, mode, direct, relayed).open(timeout_s=1)
    assert session is (direct if mode == "sync" else relayed).return_value


@pytest.mark.parametrize(("mode", "description"), [("sync", "async "), ("async", "sync "), ("sync", "")])
@on_virtual_loop
async def test_target_with_another_mode_is_rejected(
    monkeypatch: pytest.MonkeyPatch, mode: str, description: str
) -> None:
    server = AsyncMock(return_value=MagicMock(description=description))
    with pytest.raises(NbdError, match="Configure the same `mode` on both nodes"):
        await link_with_fake_servers(monkeypatch, mode, server, server).open(timeout_s=1)
    server.return_value.close.assert_called_once()


@on_virtual_loop
async def test_unreachable_target_is_reported_with_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    server = AsyncMock(side_effect=NbdError("db-02", "Connection refused", errno.ECONNREFUSED))
    with pytest.raises(NbdError, match="Connection refused"):
        await link_with_fake_servers(monkeypatch, "sync", server, server).open(timeout_s=1)
    server.assert_awaited_once()


@pytest.mark.parametrize(
    ("mode", "has_record", "is_killed"),
    [("sync", False, False), ("sync", True, True), ("async", False, True)],
)
@on_virtual_loop
async def test_disconnect_kills_a_blocking_relay_even_if_it_is_left_over_from_async_mode(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, mode: str, has_record: bool, is_killed: bool
) -> None:
    unsent = MagicMock(abandon=AsyncMock())
    unsent.__contains__.return_value = has_record
    link = Link(replace(SPEC, mode=mode, runtime=tmp_path), "db-02", MagicMock(), unsent)
    link.index = 0
    monkeypatch.setattr(devices, "find", lambda _identifier: 0)
    monkeypatch.setattr(devices, "disconnect", AsyncMock())
    monkeypatch.setattr(link, "io_counters", lambda: IoCounters(1))
    await link.disconnect()
    assert unsent.abandon.called is is_killed


def test_former_peers_excludes_current_peers_and_devices_of_other_users(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    identifiers = [SPEC.identifier("db-02"), SPEC.identifier("db-03"), "kagemusha/other/db-04", "qemu"]
    monkeypatch.setattr(devices, "identifiers", lambda: identifiers)
    assert former_peers(SPEC) == ["db-03"]
