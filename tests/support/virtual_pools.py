"""Runs the real pool coordinator and worker services on a simulated network with a virtual clock.

Hours of simulated time take about a second. A node is considered lost after two seconds of silence, as with
real heartbeats. State files survive a simulated restart.
"""

import asyncio
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from agent.comm.rpc import PeerRpc, PeerUnavailableError, _Handler
from agent.config.model import Config
from agent.config.schema.health import HealthSetup
from agent.core.conditions import Condition
from agent.core.effects import Kind, Severity
from agent.core.enums import PeerStanding, Phase
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import BringInService, Command
from agent.core.model import Cluster, Heartbeat, Hierarchy
from agent.core.text.phrases import Phrase
from agent.i18n import texts
from agent.plan.pools.model import Mode, PoolSpec
from agent.pools.coordinator import Coordinator
from agent.pools.worker import PoolWorker
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.runtime.view import ClusterView, LocalHierarchy
from agent.storage import document_file
from tests.support.messages import shows
from tests.support.services import FakeClock, NoConsumption, Unavailable, make_config, make_context, reraise
from tests.support.virtual_time import VirtualTime

SHOP, DEAD_S, BOOTED_S = HierarchyId("shop"), 2.0, 1_000.0
VOTERS, WORKERS = [tuple(map(NodeId, names)) for names in (("a", "b", "c"), ("w1", "w2", "w3", "w4"))]
BOOT = Instant(0)
START_S, STOP_S = 3.0, 1.0


@dataclass
class Instance:
    """The state of the pool's instance on one worker."""

    phase: Phase = Phase.STOPPED
    held: bool = True
    in_service: bool = False
    since: Instant = BOOT
    failure: str = ""


class _View(ClusterView):
    """The `ClusterView` of one simulated node. Only workers run a hierarchy."""

    def __init__(self, farm: PoolSimulation, me: NodeId) -> None:
        self._farm, self._me = farm, me

    def conditions(self) -> list[Condition]:
        return []

    def peer_status(self, node: NodeId) -> PeerStanding | None:
        if node == self._me:
            return None
        return PeerStanding.LOST if self._farm.lost(self._me, node) else PeerStanding.ALIVE

    def has_majority(self, at: Instant) -> bool:
        return sum(not self._farm.lost(self._me, voter) for voter in VOTERS) > len(VOTERS) / 2

    def register(self, name: HierarchyId) -> None:
        return None

    def running_hierarchies(self) -> frozenset[HierarchyId]:
        return frozenset()

    def node_maintenance(self, node: NodeId) -> None:
        return None

    def hierarchy_maintenance(self, name: HierarchyId) -> None:
        return None

    def local_hierarchies(self) -> dict[HierarchyId, LocalHierarchy]:
        instance = self._farm.instances[self._me]
        return {
            SHOP: LocalHierarchy(
                spec=self._farm.pools[0].hierarchy,
                phase=instance.phase,
                held=instance.held,
                since=instance.since,
                in_service=instance.in_service,
                all_active=True,
                failure=instance.failure,
            )
        }


class _Rpc(PeerRpc):
    """The `PeerRpc` of one node, over the simulated network."""

    def __init__(self, farm: PoolSimulation, me: NodeId) -> None:
        super().__init__(Unavailable(), reraise)
        self._farm, self._me, self._handlers = farm, me, farm.handlers[me]

    def unavailable_reason(self, peer: NodeId) -> str:
        return "lost" if peer in VOTERS and self._farm.lost(self._me, peer) else ""

    async def _exchange(self, peer: NodeId, topic: str, body: bytes, timeout_s: float) -> bytes:
        return await self._farm.exchange(self._me, peer, topic, body, timeout_s)


class _InstantDisk:
    """A `Disk` that works inline, because virtual time would not wait for a worker thread."""

    def __init__(self, _limit_s: float) -> None: ...

    async def run(self, work: Callable[[], Any]) -> Any:
        return work()


class _FakeUsage:
    """A fake `CpuSampler` that reports the CPU load set by the test, plus random noise."""

    def __init__(self, farm: PoolSimulation) -> None:
        self._farm, self.shares = farm, dict[str, float]()

    def sample(self, _used_s: object) -> None: ...

    @property
    def cpu(self) -> float:
        return self._farm.cpu + self._farm.noise_random.uniform(-1, 1) * self._farm.noise


class PoolSimulation:
    """A simulated cluster with three voters, four workers and one pool of two to four instances by
    default.
    """

    def __init__(
        self,
        home: Path,
        mode: Mode,
        seed: int,
        monkeypatch: pytest.MonkeyPatch,
        *,
        min_size: int = 2,
        max_size: int = 4,
        health_policies: tuple[HealthSetup, ...] = (),
        start_time_s: float = 1_000_000.0,
        dead_s: float = DEAD_S,
    ) -> None:
        self.random, self._home, self._clock = Random(seed), home, VirtualTime(BOOTED_S)
        self._dead_s, self._node_clock = dead_s, FakeClock(self.now_s, epoch_s=start_time_s - BOOTED_S)
        self.actions, self.action_times_s = list[str](), list[float]()
        self.notices: list[tuple[Kind, Severity, str]] = []
        self.language = "en"  # Language of the recorded notices.
        self.start_s = START_S  # Time that an instance takes to start.
        self.cpu = 0.7  # CPU load of every worker. The default triggers no scaling.
        self.noise, self.noise_random = 0.0, Random(seed)  # Maximum random deviation from `cpu`.
        self.silent: dict[NodeId, float] = {}  # Unreachable or killed nodes, and since when.
        self.coordinators: dict[NodeId, Coordinator] = {}
        self.config_overrides: dict[
            NodeId, dict[str, Any]
        ] = {}  # Configuration overrides for a node's next start.
        self.configs: dict[NodeId, Config] = {}  # Active configuration of each node.
        self.activations: list[tuple[NodeId, str]] = []  # Configurations that workers received and activated.
        self.broken_digest = ""  # Digest of a configuration with which every instance fails.
        self.instances: dict[NodeId, Instance] = {}
        self.handlers: dict[NodeId, dict[str, _Handler]] = {node: {} for node in (*VOTERS, *WORKERS)}
        self._thawed: dict[NodeId, asyncio.Event] = {}  # For each frozen node, the event that resumes it.
        self._tasks: dict[NodeId, asyncio.Task[None]] = {}
        spec = Hierarchy(name=SHOP, resources=(), nodes=WORKERS)
        heartbeat = Heartbeat(dead_after_ms=round(dead_s * 1_000))
        self.pools = (
            PoolSpec(
                hierarchy=spec, least=min_size, most=max_size, mode=mode, roll_health_timeout_ms=330_000
            ),
        )
        cluster = Cluster(name="farm", nodes=VOTERS, paths=(), hierarchies=(), heartbeat=heartbeat)
        self._config = make_config(cluster, pools=self.pools, health=health_policies)
        monkeypatch.setattr(document_file, "DiskRunner", _InstantDisk)
        monkeypatch.setattr(document_file, "replace_file", lambda path, data: path.write_bytes(data))

    def now_s(self) -> float:
        return self._clock.now_s

    def healthy_count(self) -> int:
        """Return the number of healthy running instances on reachable workers."""
        reachable = [instance for node, instance in self.instances.items() if node not in self.silent]
        return sum(instance.phase is Phase.RUNNING and not instance.failure for instance in reachable)

    def _emit(self, kind: Kind, severity: Severity, phrase: Phrase) -> None:
        self.notices.append((kind, severity, texts(self.language).render(phrase)))

    def notices_showing(self, id_: str, /, **values: object) -> list[str]:
        """Return the texts of the notices that contain this message with these values."""
        return [text for _, _, text in self.notices if shows(text, id_, **values)]

    def notices_containing(self, substring: str) -> list[str]:
        """Return the texts of the notices that contain `substring`."""
        return [text for _, _, text in self.notices if substring in text]

    def run(self, scenario: Callable[[], Awaitable[None]]) -> None:
        """Start all nodes, and run `scenario` in virtual time."""

        async def run_scenario() -> None:
            for node in (*VOTERS, *WORKERS):
                self.start(node)
            await scenario()
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

        with asyncio.Runner(loop_factory=self._clock.loop) as runner:
            runner.run(run_scenario())

    def start(self, node: NodeId, *, keep_instance: bool = False) -> None:
        """Start the agent of `node`. With `keep_instance`, only the agent restarts and its instance
        survives.
        """
        self.silent.pop(node, None)
        if node in WORKERS and not keep_instance:
            self.instances[node] = Instance()
        service = self._worker(node) if node in WORKERS else self._coordinator(node)
        self._tasks[node] = asyncio.create_task(self._run_freezable(node, service.run))

    async def freeze(self, node: NodeId, for_s: float) -> None:
        """Suspend the agent of `node` for `for_s` seconds, then resume it with its state unchanged."""
        self.silent[node], self._thawed[node] = self.now_s(), asyncio.Event()
        await asyncio.sleep(for_s)
        del self.silent[node]
        self._thawed.pop(node).set()

    async def _run_freezable(self, node: NodeId, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        work = run()

        @types.coroutine
        def steps() -> Generator[Any]:
            awaited = work.send(None)
            while True:
                try:
                    yield awaited
                    if node in self._thawed:
                        yield from self._thawed[node].wait().__await__()
                except asyncio.CancelledError as cancelled:
                    awaited = work.throw(cancelled)
                else:
                    awaited = work.send(None)

        await steps()

    def kill(self, node: NodeId) -> None:
        """Kill the agent of `node`."""
        self.silent[node] = self.now_s()
        self.coordinators.pop(node, None)
        self.handlers[node].clear()
        self._tasks[node].cancel()

    def _coordinator(self, me: NodeId) -> Coordinator:
        self.coordinators[me] = Coordinator(self._context(me, WORKERS))
        return self.coordinators[me]

    def _worker(self, me: NodeId) -> PoolWorker:
        instance = self.instances[me]

        def submit(command: Command) -> Awaitable[None]:
            return self._start_or_stop(me, instance, starts=isinstance(command, BringInService))

        return PoolWorker(
            self._context(me, VOTERS, submit=submit),
            activate=partial(self._activate, me),
            run_program=Unavailable(),
            usage_meter=NoConsumption(),
            cpu_sampler=_FakeUsage(self),
        )

    async def _activate(self, me: NodeId, text: str) -> Result:
        self.activations.append((me, text))
        self.configs[me] = replace(self.configs[me], digest=text, text=text)
        self._update_health(me)
        return Result.done()

    def _update_health(self, me: NodeId) -> None:
        instance = self.instances[me]
        fails = instance.phase is Phase.RUNNING and self.configs[me].digest == self.broken_digest
        instance.failure = "shop-app: exit 1" if fails else ""

    def apply(self, text: str) -> None:
        """Activate another configuration on all voters."""
        for voter in VOTERS:
            self.configs[voter] = replace(self.configs[voter], digest=text, text=text)

    def _context(self, me: NodeId, guests: Sequence[NodeId], **fields: Any) -> ServiceContext:
        (self._home / me).mkdir(exist_ok=True)
        self.configs[me] = replace(
            self._config, guests={node: {} for node in guests}, **self.config_overrides.get(me, {})
        )
        return make_context(
            me,
            state_dir=self._home / me,
            clock=self._node_clock,
            rpc=_Rpc(self, me),
            cluster=_View(self, me),
            emit=self._emit,
            get_config=lambda: self.configs[me],
            **fields,
        )

    async def _start_or_stop(self, node: NodeId, instance: Instance, *, starts: bool) -> None:
        self.action_times_s.append(self.now_s())
        self.actions.append(f"{'start' if starts else 'stop'} {node}")
        instance.held, instance.phase = not starts, Phase.STARTING if starts else Phase.STOPPING
        await asyncio.sleep(self.start_s if starts else STOP_S)
        instance.phase = Phase.RUNNING if starts else Phase.STOPPED
        self._update_health(node)
        instance.in_service, instance.since = starts, self._node_clock.boottime_ms()

    def lost(self, one: NodeId, other: NodeId) -> bool:
        since = [self.silent[node] for node in (one, other) if node in self.silent]
        return one != other and bool(since) and self.now_s() - min(since) > self._dead_s

    async def exchange(self, me: NodeId, peer: NodeId, topic: str, body: bytes, timeout_s: float) -> bytes:
        """Deliver an RPC request and return the response.

        Either may be lost if a node is unreachable. The caller then gets the same error in both cases.
        """
        # Workers exchange no heartbeats, so a call to or from a worker is always attempted.
        if me in WORKERS or peer in WORKERS or not self.lost(me, peer):
            await asyncio.sleep(self.random.uniform(0.001, 0.05))
            if not {me, peer} & self.silent.keys() and topic in self.handlers[peer]:
                response = await self.handlers[peer][topic].handle(body)
                await asyncio.sleep(self.random.uniform(0.001, 0.05))
                if not {me, peer} & self.silent.keys():
                    return response
            await asyncio.sleep(timeout_s)
        raise PeerUnavailableError("no answer")
