"""Tests of the replication of connection lists and of the tickle schedule, with a fake kernel and clock."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection, Iterable
from ipaddress import IPv4Address, ip_interface
from itertools import pairwise
from typing import Any

import msgspec
import pytest

from agent.comm.rpc import DECODE_ERRORS, PeerRpc, PeerUnavailableError
from agent.config.model import ResourceSetup
from agent.core.enums import Phase
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.model import Cluster, Hierarchy
from agent.runtime.view import ClusterView
from agent.services.connections import tracker
from agent.services.connections.replication import CONNECTIONS, MAX_CONNECTIONS, Update
from agent.services.connections.tickle_rounds import SAMPLE_SIZE
from agent.services.connections.tracker import ConnectionTracker
from agent.system.blocking import BlockingRunner
from recovery_kits.contract import Kit
from recovery_kits.ip.kit import IpKit, IpParameters
from recovery_kits.linux.connections import AcceptCounter, Address, Connection, DynamicAddresses, ResetCounter
from recovery_kits.testing import tools
from tests.kits.aws_harness import no_command
from tests.support.services import FakeClock, Unavailable, make_config, make_context, reraise
from tests.support.virtual_time import VirtualTime

pytestmark = pytest.mark.slow

NODES = (NodeId("a"), NodeId("b"), NodeId("c"))
TAG, VIP = Tag("vip"), IPv4Address("10.1.0.10")
HIERARCHY = Hierarchy(name=HierarchyId("app"), nodes=NODES, resources=())
CONFIG = make_config(
    Cluster(name="test", nodes=NODES, paths=(), hierarchies=(HIERARCHY,)),
    resources={TAG: ResourceSetup(tag=TAG, kit="ip", parameters={})},
)
Scenario = Callable[["World"], Awaitable[None]]
Run = Callable[[Scenario], None]


def connection(port: int, remote: str = "10.0.1.5", local: IPv4Address = VIP) -> Connection:
    return Connection(local.packed, 5432, IPv4Address(remote).packed, port)


def ip_kit() -> IpKit:
    return IpKit(IpParameters(address=ip_interface(VIP), device="eth0"), tools(no_command))


class NatKit(IpKit, DynamicAddresses):
    """A kit whose clients reach a private address of the node through NAT."""

    is_behind_nat = True

    def __init__(self, private: IPv4Address) -> None:
        self._private = private

    def current_addresses(self) -> list[Address]:
        return [self._private]


class FakeRpc(PeerRpc):
    """An RPC endpoint that calls the handlers of the other agents directly."""

    def __init__(self, world: World) -> None:
        super().__init__(Unavailable(), reraise)
        self._world = world

    def unavailable_reason(self, peer: NodeId) -> str:
        return "the node is unreachable" if self._world.agents[peer].task.cancelling() else ""

    async def _exchange(self, peer: NodeId, topic: str, body: bytes, timeout_s: float) -> bytes:
        self._world.requests.append((peer, body))
        await asyncio.sleep(0.001)
        if peer in self._world.old_releases or self._world.loses_message():
            raise PeerUnavailableError("the request was not handled")
        reply = await self._world.agents[peer].rpc._handlers[topic].handle(body)
        if reply is None or self._world.loses_message():
            raise PeerUnavailableError("the reply was lost")
        return reply


class FakeAgent(ClusterView):
    """One run of an agent: a real tracker, with the view and the RPC endpoint that it uses."""

    def __init__(self, world: World, me: str, kit: Kit[Any]) -> None:
        self.rpc = FakeRpc(world)
        self._world, self._changed = world, asyncio.Event()
        self.phase, self.incarnation = Phase.STOPPED, len(world.tasks) + 1
        clock = FakeClock(asyncio.get_running_loop().time)
        context = make_context(me, CONFIG, rpc=self.rpc, cluster=self, clock=clock)
        self.task = asyncio.create_task(ConnectionTracker(context, lambda: {TAG: kit}, self._changed).run())

    def enter(self, phase: Phase) -> None:
        self.phase = phase
        self._changed.set()

    def resources_in_service(self) -> dict[Tag, Hierarchy]:
        return {} if self.phase is Phase.STOPPED else {TAG: HIERARCHY}

    def phase_on(self, node: NodeId, name: HierarchyId) -> Phase:
        return self.phase

    def incarnation_of(self, peer: NodeId) -> int:
        return self._world.agents[peer].incarnation


class World:
    """Three agents, of which `a` is the owner, and the kernel of whichever node is the owner."""

    def __init__(self) -> None:
        self.agents, self.tasks = dict[str, FakeAgent](), list[asyncio.Task[None]]()
        self.requests, self.old_releases = list[tuple[str, bytes]](), set[str]()
        self.loses_message: Callable[[], bool] = lambda: False
        self.live, self.accepted, self.listings = list[Connection](), 0, 0
        self.tickles = list[tuple[float, Address, set[Connection]]]()
        self.waiting = set[Connection]()  # The clients that a tickle would reach and reset.
        self.resets = 0

    def start(self, node: str, kit: Kit[Any] | None = None) -> FakeAgent:
        if node in self.agents:
            self.agents[node].task.cancel()
        self.agents[node] = agent = FakeAgent(self, node, kit or ip_kit())
        self.tasks.append(agent.task)
        return agent

    def accept(self, *connections: Connection) -> None:
        self.live += connections
        self.accepted += 1

    async def fail_over(self, source: str, target: str, phase: Phase = Phase.RUNNING) -> set[Connection]:
        """Power off `source`, let `target` take over, and return the connections that it tickles first."""
        self.agents[source].task.cancel()
        self.live, self.tickles = [], []
        self.agents[target].enter(phase)
        await asyncio.sleep(0.1)
        return self.tickles[0][2] if self.tickles else set()

    def list_connections(self, addresses: Collection[Address], limit: int) -> list[Connection]:
        self.listings += 1
        packed = {address.packed for address in addresses}
        return [live for live in self.live if live.local in packed][:limit]

    def send_tickles(self, source: Address, connections: Iterable[Connection]) -> None:
        self.tickles.append((asyncio.get_running_loop().time(), source, set(connections)))
        self.resets += len(self.waiting.intersection(connections))
        self.waiting.difference_update(connections)


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    """Return a function that runs a scenario in virtual time."""
    world = World()

    async def run_inline(_runner: BlockingRunner, work: Callable[[], object]) -> object:
        return work()

    monkeypatch.setattr(BlockingRunner, "run", run_inline)
    monkeypatch.setattr(tracker, "MAX_CPU_SHARE", 1e9)
    monkeypatch.setattr(tracker, "list_connections", world.list_connections)
    monkeypatch.setattr(AcceptCounter, "read", lambda _counter: world.accepted)
    monkeypatch.setattr(ResetCounter, "read", lambda _counter: world.resets)
    monkeypatch.setattr(tracker, "listening_ports", lambda: {5432})
    monkeypatch.setattr(tracker, "send_tickles", world.send_tickles)

    async def play(scenario: Scenario) -> None:
        for node in NODES:
            world.start(node)
        world.agents["a"].enter(Phase.RUNNING)
        await asyncio.sleep(0.1)
        await scenario(world)
        assert all(task.cancelled() or not task.done() for task in world.tasks), "a tracker has failed"

    def run_scenario(scenario: Scenario) -> None:
        with asyncio.Runner(loop_factory=VirtualTime().loop) as runner:
            runner.run(play(scenario))

    return run_scenario


def test_new_owner_tickles_connection_that_is_one_poll_interval_old(run: Run) -> None:
    async def scenario(world: World) -> None:
        world.accept(connection(1), connection(2, remote=str(VIP)))
        await asyncio.sleep(tracker.POLL_INTERVAL_S)
        assert not world.tickles
        assert await world.fail_over("a", "b") == {connection(1)}

    run(scenario)


def test_idle_owner_neither_lists_nor_sends(run: Run) -> None:
    async def scenario(world: World) -> None:
        world.accept(connection(1))
        await asyncio.sleep(1)
        before = world.listings, len(world.requests)
        await asyncio.sleep(600)
        assert (world.listings, len(world.requests)) == before

    run(scenario)


def test_tickles_continue_while_hierarchy_starts_and_end_a_minute_later(run: Run) -> None:
    async def scenario(world: World) -> None:
        world.accept(connection(1))
        await asyncio.sleep(1)
        await world.fail_over("a", "b", Phase.STARTING)
        await asyncio.sleep(100)  # The route is restored after the address, and EC2 is slow.
        world.agents["b"].enter(Phase.RUNNING)
        started_at = asyncio.get_running_loop().time()
        await asyncio.sleep(600)
        times = [at - started_at for at, _, _ in world.tickles]
        assert all(0.5 < later - earlier < 1.1 for earlier, later in pairwise(times) if earlier < 14)
        assert 50 < times[-1] < 60

    run(scenario)


@pytest.mark.parametrize(("are_waiting", "complete_rounds"), [(False, 2), (True, 3)])
def test_long_list_is_only_sampled_once_its_clients_have_been_reset(
    run: Run, are_waiting: bool, complete_rounds: int
) -> None:
    async def scenario(world: World) -> None:
        world.accept(*map(connection, range(MAX_CONNECTIONS)))
        world.waiting = set(world.live if are_waiting else ())
        await asyncio.sleep(1)
        await world.fail_over("a", "b")
        assert not world.waiting
        await asyncio.sleep(100)
        sizes = [len(connections) for _, _, connections in world.tickles]
        assert sizes.count(MAX_CONNECTIONS) == complete_rounds
        assert sum(sizes) < len(sizes) * MAX_CONNECTIONS / 4

    run(scenario)


@pytest.mark.parametrize(
    ("route_at_s", "clients", "within_s"),
    [
        (3.2, MAX_CONNECTIONS, 1.5),
        (21, MAX_CONNECTIONS, 5.5),
        (0.7, 5, 14.5),
        (56, 5, 10),
        (3.2, SAMPLE_SIZE, 1.5),
    ],
)
def test_clients_of_long_list_are_reset_if_their_route_moves_late(
    run: Run, route_at_s: float, clients: int, within_s: float
) -> None:
    async def scenario(world: World) -> None:
        connections = list(map(connection, range(MAX_CONNECTIONS)))
        world.accept(*connections)
        await asyncio.sleep(1)
        await world.fail_over("a", "b")
        await asyncio.sleep(route_at_s)
        world.waiting = set(connections[:clients])
        await asyncio.sleep(within_s)
        assert not world.waiting

    run(scenario)


def test_client_that_reconnects_from_same_port_is_no_longer_tickled(run: Run) -> None:
    async def scenario(world: World) -> None:
        world.accept(connection(1), connection(2))
        await asyncio.sleep(1)
        await world.fail_over("a", "b")
        world.accept(connection(1))
        await asyncio.sleep(2)
        assert world.tickles[-1][2] == {connection(2)}

    run(scenario)


def test_switchover_tickles_connections_that_were_reset_or_escaped_the_reset(run: Run) -> None:
    async def scenario(world: World) -> None:
        world.accept(connection(1))
        await asyncio.sleep(1)
        world.live = [connection(2)]
        world.agents["a"].enter(Phase.STOPPED)
        await asyncio.sleep(10)
        assert await world.fail_over("a", "b") == {connection(1), connection(2)}

    run(scenario)


def test_second_failover_tickles_clients_of_both_former_owners(run: Run) -> None:
    async def scenario(world: World) -> None:
        world.accept(connection(1))
        await asyncio.sleep(1)
        await world.fail_over("a", "b")
        world.accept(connection(2))
        await asyncio.sleep(1)
        assert await world.fail_over("b", "c") == {connection(1), connection(2)}

    run(scenario)


def test_peer_of_older_release_is_rarely_called_and_gets_list_after_upgrade(run: Run) -> None:
    async def scenario(world: World) -> None:
        world.old_releases.add("b")
        for port in range(600):
            world.accept(connection(port))
            await asyncio.sleep(1)
        assert sum(peer == "b" for peer, _ in world.requests) < 30
        world.old_releases.clear()
        world.start("b")
        await asyncio.sleep(1)
        assert len(await world.fail_over("a", "b")) == 600

    run(scenario)


def test_list_and_updates_are_bounded(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(world: World) -> None:
        for first in (0, 20_000):
            world.live.clear()
            world.accept(*map(connection, range(first, first + MAX_CONNECTIONS + 500)))
            await asyncio.sleep(2)
        expected = set(world.live[:MAX_CONNECTIONS])
        assert max(len(body) for _, body in world.requests) < 12_000
        assert caplog.text.count("Only 10000 TCP connections are tracked") == 1
        assert await world.fail_over("a", "b") == expected

    run(scenario)


@pytest.mark.parametrize("seed", range(10))
def test_list_converges_after_lost_messages_and_restarts(run: Run, seed: int) -> None:
    async def scenario(world: World) -> None:
        rng = random.Random(seed)
        world.loses_message = lambda: rng.random() < 0.1
        for _ in range(30):
            world.live.clear()
            world.accept(*map(connection, rng.sample(range(900), rng.randrange(1, 600))))
            if rng.random() < 0.1:
                world.start("b")
            await asyncio.sleep(rng.random())
        world.loses_message = lambda: False
        await asyncio.sleep(31)
        expected = set(world.live)
        assert await world.fail_over("a", "b") == expected

    run(scenario)


def test_internet_clients_behind_nat_are_tickled_from_new_owners_private_address(run: Run) -> None:
    async def scenario(world: World) -> None:
        old, new = IPv4Address("10.0.3.4"), IPv4Address("10.0.6.4")
        world.start("a", NatKit(old)).enter(Phase.RUNNING)
        world.start("b", NatKit(new))
        outbound = connection(443, "8.8.8.8", old)._replace(local_port=40_000)
        world.accept(connection(1, "8.8.8.8", old), connection(2, "10.0.1.5", old), outbound)
        await asyncio.sleep(1)
        assert [tickled.remote_port for tickled in await world.fail_over("a", "b")] == [1]
        assert world.tickles[0][1] == new

    run(scenario)


def test_kernel_errors_are_logged_once_and_do_not_stop_tickles(
    run: Run, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_arguments: object) -> None:
        raise PermissionError

    async def scenario(world: World) -> None:
        world.accept(connection(1))
        await asyncio.sleep(1)
        monkeypatch.setattr(tracker, "list_connections", refuse)
        assert await world.fail_over("a", "b") == {connection(1)}
        monkeypatch.setattr(tracker, "send_tickles", refuse)
        await asyncio.sleep(10)
        assert (caplog.text.count("Cannot list"), caplog.text.count("cannot send")) == (1, 1)

    run(scenario)


def test_corrupted_update_is_rejected_or_has_valid_endpoints() -> None:
    rng, rejected = random.Random(1), 0
    valid = CONNECTIONS.request.encode(Update(TAG, [connection(1), connection(50_000)], [], replace=True))
    for _ in range(2_000):
        corrupted = bytearray(valid)
        corrupted[rng.randrange(len(valid))] = rng.randrange(256)
        try:
            update = CONNECTIONS.request.decode(bytes(corrupted))
        except DECODE_ERRORS:
            rejected += 1
            continue
        assert all(len(added.remote) == 4 and 0 <= added.remote_port < 65_536 for added in update.added)
    assert rejected
    mixed = {"tag": TAG, "added": [(bytes(4), 1, bytes(16), 1)], "removed": [], "replace": False}
    with pytest.raises(msgspec.ValidationError, match="both be IPv4"):
        CONNECTIONS.request.decode(msgspec.msgpack.encode(mixed))
