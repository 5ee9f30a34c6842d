"""What agents cost in clusters of more resources, hierarchies and nodes, and whether they answer at once.

Each resource is under scripts that do nothing, at the default check interval. Every node may run every
hierarchy; more than two vote. Clusters of up to 8 nodes are real agents in namespaces, larger ones simulated.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import NamedTuple

from agent.api.errors import ApiError
from agent.comm.codec import encode_report
from agent.config.load import MOST_RESOURCES
from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, NodeId, PathId, Tag
from agent.core.model import Cluster, CommPath, Hierarchy, Resource
from tests.bench.cost import status_ms
from tests.bench.figures import Figure
from tests.machines.machine import wait_until
from tests.machines.plain import NETWORKS, START_S, PlainCluster
from tests.machines.reference import RUNTIME
from tests.machines.settings import Settings, overlay
from tests.simulated.world import World

INTERVAL_S = 10  # of checks: in so long each resource has one
SPREAD_S = 6  # after a start the first checks wait for half an interval
ASK_EVERY_S = 0.01
HELD_MS = 50  # budget of an answer: the event loop isn't held for longer
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class Size(NamedTuple):
    """Of a cluster; `resources` in all."""

    name: str
    nodes: int = 2
    hierarchies: int = 1
    resources: int = 1
    budget: float | None = None  # of the active agent with its scripts, % of a core


QUICK = (
    Size("1 resource", budget=2),
    Size("200 resources", resources=200, budget=4),
    Size("1,000 resources", resources=1_000, budget=20),
    Size("50 hierarchies", hierarchies=50, resources=50),
    Size("8 nodes", nodes=8),
)
MORE = (
    Size("10 hierarchies", hierarchies=10, resources=10),
    Size("100 hierarchies", hierarchies=100, resources=100),
    Size("4 nodes", nodes=4),
)
SIMULATED = (8, 16, 32)  # nodes; the last takes longer than the others together, and isn't quick


def growth(*, quick: bool) -> Iterator[Figure]:
    """All of it."""
    for size in QUICK if quick else (*QUICK, *MORE):
        with Grown(size) as cluster:
            cluster.start()
            yield from _idle(cluster, INTERVAL_S * (1 if quick else 6))
            yield from _moved(cluster)
    for nodes in SIMULATED[:-1] if quick else SIMULATED:
        yield from _simulated(nodes)
    yield _refusal(Size("2,000 resources", resources=2 * MOST_RESOURCES))


class Grown(PlainCluster):
    """A cluster of that size."""

    def __init__(self, size: Size) -> None:
        super().__init__(tuple(f"node-{number:02}" for number in range(size.nodes)))
        self.size, self.active = size, self.nodes[0]  # where everything shall run

    def _settings(self) -> Settings:
        quorum = "majority" if len(self.nodes) > 2 else "none"
        return {"cluster.quorum": quorum, **_hierarchies(self.size, self.nodes)}

    def _is_in_service(self) -> bool:
        try:
            hierarchies = self.api(self.active).status().hierarchies
        except ApiError:
            return False
        return all(each.nodes[self.active].phase == "running" for each in hierarchies)

    def move(self) -> None:
        """Everything to the next node, at once."""
        self.active = self.nodes[1]
        for number in range(self.size.hierarchies):
            self.api(self.nodes[0]).bring_in_service(f"h{number}", self.active)
        wait_until(self._is_in_service, START_S, f"everything has moved; see {self.logs}", every_s=0.5)

    def file_of(self, node: str) -> Callable[[str], str]:
        """What reads the files of its agent's folder in /proc."""
        folder = self.machines[node].path(f"/proc/{self.agents[node].pid()}")
        return lambda name: (folder / name).read_text()


def _hierarchies(size: Size, nodes: tuple[str, ...]) -> Settings:
    settings = dict[str, object]()
    for number in range(size.resources):
        hierarchy = f"hierarchy.h{number % size.hierarchies}"
        keys = {"kit": "generic", "id": f"{number}"} | dict.fromkeys(
            ("restore", "remove", "quick_check"), "/bin/true"
        )
        settings[f"{hierarchy}.nodes"] = nodes
        settings |= {f"{hierarchy}.resource.r{number}.{key}": value for key, value in keys.items()}
    return settings


def _idle(cluster: Grown, seconds: float) -> Iterator[Figure]:
    """Of the active agent. Questions cost too, so it is asked before its processor time is taken."""
    name, read = cluster.size.name, cluster.file_of(cluster.active)
    with _asked(cluster, cluster.active) as answers_ms:
        time.sleep(SPREAD_S)
    begun, (own_s, scripts_s), sent = time.monotonic(), _cpu_s(read), _sent_bytes(read)
    time.sleep(seconds)
    took_s, (own_then_s, scripts_then_s) = time.monotonic() - begun, _cpu_s(read)
    own, scripts = 100 * (own_then_s - own_s) / took_s, 100 * (scripts_then_s - scripts_s) / took_s
    parts = f"the agent {own:.1f}, its scripts {scripts:.1f}"
    yield Figure(f"{name}: CPU with the scripts", "% of a core", (own + scripts,), cluster.size.budget, parts)
    yield Figure(f"{name}: sent", "kB a second", ((_sent_bytes(read) - sent) / took_s / 1e3,))
    yield Figure(
        f"{name}: memory (RSS)", "MB", (int(read("statm").split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20,)
    )
    yield Figure(f"{name}: slowest answer", "ms", (max(answers_ms),), HELD_MS)
    socket = cluster.machines[cluster.active].path(f"{RUNTIME}/agent.sock")
    yield Figure(f"{name}: kage status", "ms", tuple(status_ms(socket) for _ in range(3)))


def _moved(cluster: Grown) -> Iterator[Figure]:
    """A switchover of everything; of the two agents together."""
    name, reads = f"{cluster.size.name}, switchover", [cluster.file_of(node) for node in cluster.nodes[:2]]
    before_s, sent = sum(_cpu_s(read)[0] for read in reads), sum(map(_sent_bytes, reads))
    cluster.move()
    yield Figure(
        f"{name}: CPU without the scripts", "s", (sum(_cpu_s(read)[0] for read in reads) - before_s,)
    )
    yield Figure(f"{name}: sent", "kB", ((sum(map(_sent_bytes, reads)) - sent) / 1e3,))


@contextmanager
def _asked(cluster: Grown, node: str) -> Iterator[list[float]]:
    """Ask an agent again and again until the end of the block; how long each answer took, in ms."""
    answers_ms, over, api = list[float](), Event(), cluster.api(node)

    def ask() -> None:
        while not over.wait(ASK_EVERY_S):
            begun = time.monotonic()
            api.events(1)
            answers_ms.append(1_000 * (time.monotonic() - begun))

    with ThreadPoolExecutor(1) as thread:
        asking = thread.submit(ask)
        try:
            yield answers_ms
        finally:
            over.set()
        asking.result()


def _cpu_s(read: Callable[[str], str]) -> tuple[float, float]:
    """Of the agent, and of the commands that it waited for."""
    user, system, their_user, their_system = map(int, read("stat").rpartition(")")[2].split()[11:15])
    return (user + system) / TICKS_PER_S, (their_user + their_system) / TICKS_PER_S


def _sent_bytes(read: Callable[[str], str]) -> int:
    """By its machine, on the comm paths."""
    devices = (line.partition(":") for line in read("net/dev").splitlines())
    return sum(int(counts.split()[8]) for name, _, counts in devices if name.strip() in NETWORKS)


def _simulated(count: int) -> Iterator[Figure]:
    """Cores alone, with the simulator's own work: no datagram is sealed or sent."""
    name, app = f"{count} nodes, simulated", HierarchyId("app")
    nodes = tuple(NodeId(f"node-{number:02}") for number in range(count))
    paths = tuple(CommPath(name=PathId(path), priority=rank) for rank, path in enumerate(NETWORKS, 1))
    hierarchy = Hierarchy(name=app, resources=(Resource(tag=Tag("r"), kit="generic"),), nodes=nodes)
    world = World(
        Cluster(name="grown", nodes=nodes, paths=paths, hierarchies=(hierarchy,), quorum=Quorum.MAJORITY),
        rules=(),
    )
    begun_s = time.process_time()
    world.start()
    assert world.run_until(lambda: world.in_service(app) == [nodes[0]], 60_000)
    world.run(world.grant_ms)
    yield Figure(f"{name}: CPU of a node at the start", "s", ((time.process_time() - begun_s) / count,))
    begun_s, heartbeats = time.process_time(), world.network.heartbeats
    world.run(1_000 * INTERVAL_S)
    each = count * INTERVAL_S
    yield Figure(f"{name}: CPU of a node", "% of a core", (100 * (time.process_time() - begun_s) / each,))
    yield Figure(
        f"{name}: heartbeats of a node", "a second", ((world.network.heartbeats - heartbeats) / each,)
    )
    report = world.node(nodes[0]).state.published
    assert report is not None
    yield Figure(f"{name}: report on each", "bytes", (len(bytes(encode_report(report))),))
    begun_s = time.process_time()
    world.power_off(nodes[0])
    assert world.run_until(lambda: world.in_service(app) == [nodes[1]], 60_000)
    yield Figure(f"{name}: CPU of a node in a failover", "s", ((time.process_time() - begun_s) / count,))


def _refusal(size: Size) -> Figure:
    """From the start of `kage check` to its end."""
    with TemporaryDirectory() as folder:
        path = Path(folder) / "cluster.toml"
        path.write_text(overlay("", _hierarchies(size, ("a", "b"))))
        argv = [Path(sys.executable).with_name("kage"), "--config", path, "check", "--offline"]
        begun = time.monotonic()
        done = subprocess.run(argv, check=False, capture_output=True, text=True, timeout=60)
        took_s = time.monotonic() - begun
    assert "supports at most" in done.stdout + done.stderr, done
    return Figure(f"{size.name}: refused by kage check", "s", (took_s,), 1.0)
