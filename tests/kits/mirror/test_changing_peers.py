"""Tests for adding and removing a hierarchy's nodes while a target's real disk server has a client."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from agent.process.runner import Runner
from recovery_kits.mirror.disk import DiskContent, FoundDisk
from recovery_kits.mirror.encryption import Encryption
from recovery_kits.mirror.local_replica import LocalReplica
from recovery_kits.mirror.nbd.negotiation import Session, greet, negotiate, request_tls, select_export
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import create_client_wire
from recovery_kits.mirror.relay.dial import create_tls_context
from recovery_kits.mirror.target import Target
from recovery_kits.testing import tools
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.legs import DiskLeg, Image
from tests.kits.mirror.nbd_servers import NbdSandbox
from tests.kits.mirror.relay.helpers import CLUSTER_KEY, NODE_CREDENTIALS
from tests.kits.mirror.server.helpers import TIMEOUT_S, known_processes, wait_for_processes
from tests.support.capabilities import needs, program
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

SOURCE, THIRD = "127.0.0.1", "127.0.0.3"


class Standby:
    """A standby node whose disk holds a replica. `tls` is the value of the kit's `tls` parameter."""

    def __init__(self, place: NbdSandbox, run: Runner, tls: bool | None) -> None:
        self.place, self.leg, self._tls = place, place.export(), tls
        self._tools = tools(run, lambda _line: None)
        # Register the export, so that the fixture stops the server that the target starts.
        place.server(self.leg)

    def target(self, *peers: str) -> Target:
        """Return a new `Target` whose peers have these addresses, as the agent creates one for each
        configuration.
        """
        spec = replace(
            SPEC,
            tag=self.leg.name,
            disk=self.leg.device,
            port=self.leg.port,
            own_addresses=self.leg.listen,
            peers={f"at {address}": (address,) for address in peers},
            runtime=self.place.runtime,
        )
        stopped: Any = SimpleNamespace(state=lambda: asyncio.sleep(0))
        return Target(
            spec,
            stopped,
            self._tools,
            classify_disk=lambda: asyncio.sleep(0, FoundDisk(DiskContent.LEG)),
            replica=LocalReplica(
                self.place.image.with_name("copy.json"), Image(DiskLeg().image()), self._tools
            ),
            encryption=Encryption(self.place.image.with_name("dir1.tls"), lambda: (CLUSTER_KEY,), self._tls),
        )

    @asynccontextmanager
    async def with_peers(self, *peers: str) -> AsyncIterator[None]:
        """Run the target role with these peer addresses for the duration of the block."""
        target = self.target(*peers)
        task = asyncio.create_task(target.stand_by())
        try:
            await until(lambda: target.serving if peers else bool(target.problem))
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def client(self, address: str) -> Session:
        """Open an NBD session to the standby from the local `address`."""
        where = ("127.0.0.1", self.leg.port, self.leg.name)
        if not self._tls:
            return await negotiate(*where, timeout_s=TIMEOUT_S, local=address)
        return await self.place.relays(NODE_CREDENTIALS).open(
            *where, timeout_s=TIMEOUT_S, user_timeout_ms=0, local=address
        )


@pytest.fixture(params=[True, False, None], ids="tls={}".format)
def standby(place: NbdSandbox, real_run: Runner, request: pytest.FixtureRequest) -> Standby:
    return Standby(place, real_run, request.param)


async def is_served(session: Session) -> bool:
    return await session.read(512, 4) == b"\0\0\0\1"


@on_loop
async def test_source_connection_survives_adding_and_removing_another_peer(standby: Standby) -> None:
    async with standby.with_peers(SOURCE):
        session = await standby.client(SOURCE)
    async with session:
        for peers in ((SOURCE, THIRD), (SOURCE,)):
            async with standby.with_peers(*peers):
                assert await is_served(session)
        with pytest.raises(NbdError):
            await standby.client(THIRD)
        assert await is_served(session)


@on_loop
async def test_server_accepts_added_peer_and_rejects_removed_peer(standby: Standby) -> None:
    async with standby.with_peers(SOURCE):
        with pytest.raises(NbdError):
            await standby.client(THIRD)
    async with standby.with_peers(THIRD), await standby.client(THIRD) as session:
        with pytest.raises(NbdError):
            await standby.client(SOURCE)
        assert await is_served(session)


@on_loop
async def test_removed_peer_is_disconnected(standby: Standby) -> None:
    async with standby.with_peers(SOURCE, THIRD):
        session = await standby.client(THIRD)
    async with session, standby.with_peers(SOURCE):
        with pytest.raises(NbdError):
            await is_served(session)
        async with await standby.client(SOURCE) as other:
            assert await is_served(other)


@on_loop
async def test_removing_last_peer_stops_all_server_processes(standby: Standby) -> None:
    async with standby.with_peers(SOURCE):
        session = await standby.client(SOURCE)
    async with session, standby.with_peers():
        assert await known_processes(standby.place, standby.leg) == []
        await standby.target().stop_server()  # This is the first step of a restore.


@on_loop
async def test_withdraw_serves_source_until_disconnect_then_stops_server(
    standby: Standby, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recovery_kits.mirror.target._POLL_INTERVAL_S", 0.02)
    async with standby.with_peers(SOURCE):
        session = await standby.client(SOURCE)
    async with session:
        withdrawing = asyncio.create_task(standby.target(SOURCE).withdraw())
        await asyncio.wait({withdrawing}, timeout=0.3)
        assert await is_served(session)
    await asyncio.wait_for(withdrawing, TIMEOUT_S)
    assert await known_processes(standby.place, standby.leg) == []


@needs(program("ss"))
@on_loop
async def test_server_enables_tcp_keepalive_on_client_connection(standby: Standby) -> None:
    """Without TCP keepalive, the server of a node that was removed from the mirror would wait forever for a
    dead source.
    """
    show = ("ss", "--tcp", "--numeric", "--options", "state", "established", f"sport = :{standby.leg.port}")
    async with standby.with_peers(SOURCE), await standby.client(SOURCE) as session:
        assert await is_served(session)
        await until(lambda: b"timer:(keepalive," in subprocess.check_output(show, timeout=TIMEOUT_S))


@on_loop
async def test_peer_removed_during_handshake_does_not_displace_client(
    place: NbdSandbox, real_run: Runner
) -> None:
    standby = Standby(place, real_run, tls=True)
    late = create_client_wire("127.0.0.1", standby.leg.port, standby.leg.name, TIMEOUT_S)
    async with standby.with_peers(SOURCE, THIRD):
        session = await standby.client(SOURCE)
        await late.connect("127.0.0.1", standby.leg.port, THIRD)
        await greet(late)
    async with session, standby.with_peers(SOURCE):
        await request_tls(late)
        await late.start_tls(create_tls_context(NODE_CREDENTIALS))
        with pytest.raises(NbdError):
            async with late.step():
                await select_export(late, standby.leg.name)
        assert await is_served(session)


@on_loop
async def test_server_is_replaced_if_peer_list_cannot_be_updated(place: NbdSandbox) -> None:
    leg = place.export(peers=(SOURCE, THIRD))
    await place.server(leg).start()
    (old,) = await wait_for_processes(place, leg)
    # A directory in its place makes writing the peer list fail.
    (place.runtime / leg.name / "peers.new").mkdir()
    await place.server(replace(leg, peers=(SOURCE,))).start()
    (new,) = await wait_for_processes(place, leg)
    assert new.pid != old.pid
    with pytest.raises(NbdError):
        await negotiate("127.0.0.1", leg.port, leg.name, timeout_s=TIMEOUT_S, local=THIRD)
