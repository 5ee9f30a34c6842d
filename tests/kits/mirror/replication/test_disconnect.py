"""Tests for disconnecting a `Link` whose real async relay waits for a hung target."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from uuid import UUID

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.nbd import devices
from recovery_kits.mirror.nbd.io_stats import IoCounters
from recovery_kits.mirror.replication.link import Link
from recovery_kits.mirror.replication.unsent import UnsentWrites
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.nbd_servers import NbdSandbox
from tests.kits.mirror.relay.helpers import relay_pids
from tests.kits.mirror.relay.test_write_behind import TIMEOUT_S, WRITE, Kernel, Target, target
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

CHUNK = 1 << 16


async def load_unsent(place: NbdSandbox) -> UnsentWrites:
    unsent = UnsentWrites(place.runtime / "m.owed.json", place.runtime / ".relay", pytest.fail)
    await unsent.load(UUID(int=7))
    return unsent


async def fill_backlog(place: NbdSandbox, unsent: UnsentWrites, node: str, server: Target) -> Kernel:
    """Start a relay to `server`, let the server hang, and fill the backlog with a write to chunk 2."""
    directory = unsent.create_relay_directory(node)
    session = await place.relays(None, (CHUNK, 60_000)).open(
        "127.0.0.1", server.port, "m", timeout_s=TIMEOUT_S, user_timeout_ms=60_000, async_directory=directory
    )
    await unsent.use_record(node, directory)
    server.open.clear()
    kernel = Kernel(session)
    kernel.execute(WRITE, 2 * CHUNK, bytes(CHUNK))
    return kernel


@pytest.mark.parametrize("races_with_disconnect", [False, True])
@on_loop
async def test_disconnect_kills_only_the_relay_that_blocks_it(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch, *, races_with_disconnect: bool
) -> None:
    unsent, in_flight = await load_unsent(place), int(not races_with_disconnect)

    def send_command(_command: int, _payload: bytes) -> None:
        """Finish sending a large write before the disconnect, as the kernel does."""
        nonlocal in_flight
        in_flight = 1
        with suppress(ConnectionError):
            kernel.send_request(WRITE, 0, bytes(4 << 20))

    link = Link(replace(SPEC, mode="async"), "db-02", place.relays(), unsent)
    monkeypatch.setattr(devices, "find", lambda _identifier: 0)
    monkeypatch.setattr(devices, "_send_command", send_command)
    monkeypatch.setattr(link, "io_counters", lambda: IoCounters(in_flight))
    with target() as hung, target() as other, await fill_backlog(place, unsent, "db-03", other):
        bystanders = relay_pids(place)
        with await fill_backlog(place, unsent, "db-02", hung) as kernel:
            kernel.send_request(WRITE, 0, bytes(512))  # The relay stops reading after this request.
            await link.disconnect()
            await until(lambda: relay_pids(place) == bystanders)
            assert unsent.unsent_chunks("db-02", 0, CHUNK) == Chunks(((2, 2),))


@pytest.mark.parametrize(("in_flight", "in_sync"), [(0, False), (1, True)])
@on_loop
async def test_slow_disconnect_lets_an_idle_or_in_sync_relay_deliver_its_backlog(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch, in_flight: int, *, in_sync: bool
) -> None:
    async def disconnect(_index: int) -> None:
        await asyncio.sleep(0.3)  # The disconnect of another device holds the kernel's lock.
        kernel.sock.shutdown(socket.SHUT_RDWR)

    unsent = await load_unsent(place)
    link = Link(replace(SPEC, mode="async"), "db-02", place.relays(), unsent)
    monkeypatch.setattr("recovery_kits.mirror.replication.link._RELAY_GRACE_S", 0.05)
    monkeypatch.setattr(devices, "find", lambda _identifier: 0)
    monkeypatch.setattr(devices, "disconnect", disconnect)
    monkeypatch.setattr(link, "io_counters", lambda: IoCounters(in_flight))
    with target() as slow, await fill_backlog(place, unsent, "db-02", slow) as kernel:
        await link.disconnect(in_sync=in_sync)
        slow.open.set()
        assert await unsent.wait_until_drained("db-02")


@on_loop
async def test_disconnect_does_not_wait_for_the_shared_thread_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, released, commands = asyncio.get_running_loop(), threading.Event(), list[int]()
    monkeypatch.setattr(devices, "_send_command", lambda command, _payload: commands.append(command))
    loop.set_default_executor(ThreadPoolExecutor(1))
    hung_call = loop.run_in_executor(None, released.wait)
    try:
        await devices.disconnect(0, timeout_s=5)
    finally:
        released.set()
        await hung_call
    assert commands == [devices._DISCONNECT]


@on_loop
async def test_stop_does_not_wait_for_the_relay_of_a_hung_stale_replica(
    place: NbdSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recovery_kits.mirror.replication.unsent._DRAIN_STALL_TIMEOUT_S", 3_600)
    unsent = await load_unsent(place)
    with target() as hung, await fill_backlog(place, unsent, "db-02", hung) as kernel:
        kernel.disconnect()
        assert not await asyncio.wait_for(unsent.wait_until_drained("db-02", in_sync=False), TIMEOUT_S)
        await until(lambda: not relay_pids(place))
