"""The virtual cluster: its hosts, its history, its invariants and the function that runs a scenario."""

import asyncio
import logging
import sys
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import chdir, redirect_stdout
from pathlib import Path
from random import Random
from typing import Any, Literal, NamedTuple

from agent.comm.keys import KEY_BYTES
from agent.core.effects import Kind, Notice
from agent.daemon.agent import Agent
from tests.support.virtual_cluster.devices import ArbiterService
from tests.support.virtual_cluster.host import Host
from tests.support.virtual_cluster.kernel import PROCESS, Clock, Loop
from tests.support.virtual_cluster.network import Network
from tests.support.virtual_cluster.system import virtual_system

HOST_NAMES = "abcde"
START_S = 1_000.0  # the virtual clock's reading at the start of a simulation
MAX_DURATION_S = 3_600.0
# The digest of a configuration includes this path, so it must not contain the temporary directory's name.
KEY_FILE = "/proc/self/cwd/cluster.key"
HappeningKind = Literal["started", "stopped", "forced", "fenced"]


class ViolationError(AssertionError):
    """An invariant of the cluster or a property of a scenario does not hold."""


class Happening(NamedTuple):
    """A resource started or stopped, a stop was forced, or a host self-fenced."""

    at_s: float
    kind: HappeningKind
    host: str
    detail: str  # the resource's ID, or the cause


def resource_toml(
    hierarchy: str, tag: str, *, start: str = "100ms", stop: str = "100ms", more: str = ""
) -> str:
    """Return the table of a virtual resource whose ID is its tag."""
    return (
        f'\n[hierarchy.{hierarchy}.resource.{tag}]\nkit = "virtual"\nid = "{tag}"\n'
        f'start = "{start}"\nstop = "{stop}"\n{more}\n'
    )


def cluster_toml(
    nodes: Sequence[str] = "ab",
    *,
    arbiter: bool | None = None,
    preset: str = "balanced",
    settings: str = "",
    paths: int = 1,
    hierarchies: Mapping[str, Sequence[str]] | None = None,
    start: str = "100ms",
    stop: str = "100ms",
) -> str:
    """Return a cluster.toml for some of the hosts a to e. By default, two nodes get an arbiter.

    `settings` are lines for [cluster]. `hierarchies` maps names to nodes, and defaults to `app` on all nodes.
    Each hierarchy NAME gets one resource, NAME-db. More tables can be appended.
    """
    text = f'[cluster]\nname = "virtual"\nkey_file = "{KEY_FILE}"\npreset = "{preset}"\n{settings}\n'
    for path in range(1, paths + 1):
        addresses = "".join(f'{node} = "10.0.{path}.{HOST_NAMES.index(node) + 1}"\n' for node in nodes)
        text += f"\n[comm_path.net{path}]\npriority = {path}\n{addresses}"
    if len(nodes) == 2 if arbiter is None else arbiter:
        text += '\n[arbiter]\nkind = "dynamodb"\ntable = "votes"\nregion = "us-east-1"\n'
    text += '\n[self_fence]\ncommand = ["/bin/false"]\n'
    for name, members in ({"app": nodes} if hierarchies is None else hierarchies).items():
        text += f"\n[hierarchy.{name}]\nnodes = {list(members)}\n".replace("'", '"')
        text += resource_toml(name, f"{name}-db", start=start, stop=stop)
    return text


class VirtualCluster:
    """The hosts a to e, their network and their arbiter. All hosts are off at first."""

    def __init__(self, seed: int, home: Path, echo: Callable[[str], object] | None) -> None:
        self.seed = seed
        self.random = Random(seed)  # the source of all randomness, which the scenario may use too
        self.clock = Clock(START_S)
        self.loop = Loop(self.clock, self.random)
        self.network, self.arbiter = Network(self.loop, self.random, HOST_NAMES), ArbiterService()
        self.hosts = {name: Host(self, name, home / name) for name in HOST_NAMES}
        self.history: list[Happening] = []
        self.failing_tasks = set[str]()  # the agents' tasks that the scenario makes fail
        self.trace: list[str] = []
        self.violation: ViolationError | None = None
        self._echo, self._stdout = echo, sys.stdout
        self._scenario: asyncio.Task[Any] | None = None

    def __getitem__(self, name: str) -> Host:
        return self.hosts[name]

    @property
    def now_s(self) -> float:
        """Return the virtual seconds since the start of the simulation."""
        return self.clock.now_s - START_S

    async def start(self, text: str, nodes: Sequence[str] | None = None) -> None:
        """Install `text` on `nodes` (by default, all that it lists), boot them and call `settle`."""
        for name in nodes or [name for name in self.hosts if f'\n{name} = "10.' in text]:
            self[name].edit_config(text)
            self[name].boot()
        await self.settle()

    async def until(
        self, condition: Callable[[], object], timeout_s: float = 120.0, *, what: str = ""
    ) -> None:
        """Wait until `condition` holds. Raise ViolationError if it does not within `timeout_s`."""
        deadline_s = self.now_s + timeout_s
        while not condition():
            if self.now_s >= deadline_s:
                raise ViolationError(f"waited {timeout_s:g} s in vain for {what or condition}")
            await asyncio.sleep(0.05)

    async def settle(self, timeout_s: float = 120.0) -> None:
        """Wait until the running agents are ready and connected, and each hierarchy is in service."""
        await self.until(self.is_settled, timeout_s, what="every hierarchy to be in service")

    def is_settled(self) -> bool:
        hosts = [host for host in self.hosts.values() if host.process is not None]
        if not all(host.is_up for host in hosts):
            return False
        for host in hosts:
            context = host.agent.node.context
            peers = [peer.name for peer in hosts if peer.name in context.state.peers]
            if any(context.peer_status(peer).value != "alive" for peer in peers):
                return False
            for spec in context.state.cluster.hierarchies:
                owner = context.authority.register(spec.name).owner
                if owner is None or not self[owner].is_on:
                    return False
                phase = context.machines[spec.name].phase.value if owner == host.name else "running"
                if phase != "running":
                    return False
        return True

    def hosts_running(self, resource: str) -> list[str]:
        return [name for name, host in self.hosts.items() if resource in host.running]

    def happened(self, *kinds: HappeningKind, since_s: float = 0.0) -> list[Happening]:
        return [entry for entry in self.history if entry.kind in kinds and entry.at_s >= since_s]

    def record(self, kind: HappeningKind, host: str, detail: str) -> None:
        self.history.append(Happening(self.now_s, kind, host, detail))
        self.log(f"{host}: {kind.upper()} {detail}")

    def log(self, text: str) -> None:
        """Add a line to the trace, which is shown when a simulation fails."""
        self.trace.append(f"{self.now_s:9.3f} {text.rstrip()}")
        if self._echo is not None:
            with redirect_stdout(self._stdout):  # A blocking program has its own stdout.
                self._echo(self.trace[-1])

    def fail(self, text: str, cause: BaseException | None = None) -> None:
        """End the simulation with a ViolationError. Any task or callback may call this method."""
        if self.violation is None and self._scenario is not None and not self._scenario.done():
            self.log(f"VIOLATION: {text}")
            self.violation = ViolationError(text)
            self.violation.__cause__ = cause
            self._scenario.cancel()

    def observe(self, host: Host, agent: Agent) -> None:
        """Fail the simulation if the agent's supervisor has to contain an exception."""
        log = agent.conditions._log

        def report(notice: Notice) -> None:
            log(notice)
            is_contained = notice.kind is Kind.DUTY_BROKE and notice.tag is None
            is_contained &= (notice.phrase or {}).get("task") not in self.failing_tasks
            if is_contained and host.process is not None and host.process.agent is agent:
                self.fail(f"a task of the agent on {host.name} failed: {notice.phrase}")

        agent.conditions._log = report

    def run[T](self, scenario: Callable[[VirtualCluster], Awaitable[T]]) -> T:
        async def bounded() -> T:
            async with asyncio.timeout(MAX_DURATION_S):
                return await scenario(self)

        self.loop.set_exception_handler(self._on_loop_error)
        self._scenario = task = self.loop.create_task(bounded())
        try:
            self.loop.run_until_complete(asyncio.wait([task]))
            if self.violation is not None:
                raise self.violation
            result: T = task.result()
        except Exception as error:
            error.add_note("\n".join(["The end of the trace:", *self.trace[-60:]]))
            raise
        finally:
            self._close()
        return result

    def _on_loop_error(self, _loop: object, context: dict[str, Any]) -> None:
        if "never retrieved" not in context["message"]:  # The garbage collector reports these, at any time.
            self.fail(f"{context['message']}: {context.get('exception')!r}", context.get("exception"))

    def _close(self) -> None:
        self._echo, trace, history = None, self.trace[:], self.history[:]
        for host in self.hosts.values():
            host.reboot_after_fence_s = None
            host.power_off()
        while tasks := asyncio.all_tasks(self.loop):
            for task in tasks:
                task.cancel()
            self.loop.run_until_complete(asyncio.wait(tasks, timeout=1.0))
        self.loop.close()
        self.clock.close()
        self.trace, self.history = trace, history


class _TraceHandler(logging.Handler):
    """Copies the agents' log, with their notices but without remarks on virtual devices, into the trace."""

    def __init__(self, cluster: VirtualCluster) -> None:
        super().__init__()
        self._cluster = cluster

    def emit(self, record: logging.LogRecord) -> None:
        if (process := PROCESS.get()) is not None and process.is_alive:
            text = self.format(record)
            if "virtual guardian" not in text and "only IPv4" not in text:
                self._cluster.log(f"{process.host.name}:   {text}")


def simulate[T](
    scenario: Callable[[VirtualCluster], Awaitable[T]],
    seed: int = 0,
    *,
    echo: Callable[[str], object] | None = None,
) -> T:
    """Run `scenario` on a new cluster and return its result. `echo` receives each line of the trace.

    Raise ViolationError if a resource runs on two hosts, or if an agent or one of its tasks crashes.
    """
    memory, logger = Path("/dev/shm"), logging.getLogger("agent")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as home, chdir(home):
        Path(KEY_FILE).write_text(bytes(KEY_BYTES).hex())
        Path(KEY_FILE).chmod(0o400)
        cluster = VirtualCluster(seed, Path(home), echo)
        saved = logger.level, logger.handlers, logger.propagate
        logger.handlers, logger.propagate = [_TraceHandler(cluster)], False
        logger.setLevel(logging.INFO)
        try:
            with virtual_system(cluster):
                return cluster.run(scenario)
        finally:
            level, logger.handlers, logger.propagate = saved
            logger.setLevel(level)
