"""Measure how the cost and responsiveness of agents scale with the number of resources, hierarchies and
nodes.

Every resource uses no-op scripts and the default check interval. Every node may run every hierarchy, and
clusters of more than two nodes use majority quorum. Clusters of up to 8 nodes run real agents in namespaces;
larger clusters are simulated.
"""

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
from agent.config.load import MAX_RESOURCES
from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, NodeId, PathId, Tag
from agent.core.model import Cluster, CommPath, Hierarchy, Resource
from tests.bench.cost import status_ms
from tests.bench.figures import Figure
from tests.machines.machine import wait_until
from tests.machines.plain import NETWORKS, START_TIMEOUT_S, PlainCluster
from tests.machines.reference import RUNTIME
from tests.machines.settings import Settings, overlay
from tests.simulated.world import World

CHECK_INTERVAL_S = 10  # The default check interval, in which every resource is checked once.
FIRST_CHECKS_DELAY_S = 6  # After a start, the first checks are delayed by half an interval.
POLL_INTERVAL_S = 0.01
RESPONSE_BUDGET_MS = 50  # The budget for an API response, which bounds how long the event loop is blocked.
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class Size(NamedTuple):
    """The dimensions of a benchmark cluster. `resources` is the total over all hierarchies."""

    name: str
    nodes: int = 2
    hierarchies: int = 1
    resources: int = 1
    budget: float | None = None  # The CPU budget of the active node's agent and its scripts, in % of a core.


QUICK_SIZES = (
    Size("1 resource", budget=2),
    Size("200 resources", resources=200, budget=4),
    Size("1,000 resources", resources=1_000, budget=20),
    Size("50 hierarchies", hierarchies=50, resources=50),
    Size("8 nodes", nodes=8),
)
EXTRA_SIZES = (
    Size("10 hierarchies", hierarchies=10, resources=10),
    Size("100 hierarchies", hierarchies=100, resources=100),
    Size("4 nodes", nodes=4),
)
SIMULATED_NODE_COUNTS = (
    8,
    16,
    32,
)  # Node counts. `--quick` skips the last, which takes longer than the others together.


def growth(*, quick: bool) -> Iterator[Figure]:
    """Measure every cluster size, real and simulated, and the rejection of an oversized configuration."""
    for size in QUICK_SIZES if quick else (*QUICK_SIZES, *EXTRA_SIZES):
        with SizedCluster(size) as cluster:
            cluster.start()
            yield from _idle(cluster, CHECK_INTERVAL_S * (1 if quick else 6))
            yield from _switchover_cost(cluster)
    for nodes in SIMULATED_NODE_COUNTS[:-1] if quick else SIMULATED_NODE_COUNTS:
        yield from _simulated(nodes)
    yield _rejection_time(Size("2,000 resources", resources=2 * MAX_RESOURCES))


class SizedCluster(PlainCluster):
    """A cluster of real agents with the numbers of nodes, hierarchies and resources that a `Size`
    specifies.
    """

    def __init__(self, size: Size) -> None:
        super().__init__(tuple(f"node-{number:02}" for number in range(size.nodes)))
        self.size, self.active = size, self.nodes[0]  # `active` is the node that should run all hierarchies.

    def _settings(self) -> Settings:
        quorum = "majority" if len(self.nodes) > 2 else "none"
        return {"cluster.quorum": quorum, **_hierarchies(self.size, self.nodes)}

    def _is_in_service(self) -> bool:
        try:
            hierarchies = self.api(self.active).status().hierarchies
        except ApiError:
            return False
        return all(hierarchy.nodes[self.active].phase == "running" for hierarchy in hierarchies)

    def move(self) -> None:
        """Switch all hierarchies over to the second node at the same time, and wait until they are in
        service.
        """
        self.active = self.nodes[1]
        for number in range(self.size.hierarchies):
            self.api(self.nodes[0]).bring_in_service(f"h{number}", self.active)
        wait_until(
            self._is_in_service, START_TIMEOUT_S, f"everything has moved; see {self.logs}", interval_s=0.5
        )

    def proc_reader(self, node: str) -> Callable[[str], str]:
        """Return a function that reads a file from the /proc/PID directory of the agent on `node`."""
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


def _idle(cluster: SizedCluster, seconds: float) -> Iterator[Figure]:
    """Measure the CPU use, traffic, memory and API latency of the active node's idle agent.

    API requests use CPU time too, so the latency is measured before the CPU time is sampled.
    """
    name, read = cluster.size.name, cluster.proc_reader(cluster.active)
    with _polling_api(cluster, cluster.active) as latencies_ms:
        time.sleep(FIRST_CHECKS_DELAY_S)
    started_at, (own_s, scripts_s), sent = time.monotonic(), _cpu_s(read), _sent_bytes(read)
    time.sleep(seconds)
    took_s, (own_after_s, scripts_after_s) = time.monotonic() - started_at, _cpu_s(read)
    own, scripts = 100 * (own_after_s - own_s) / took_s, 100 * (scripts_after_s - scripts_s) / took_s
    breakdown = f"the agent {own:.1f}, its scripts {scripts:.1f}"
    yield Figure(
        f"{name}: CPU with the scripts", "% of a core", (own + scripts,), cluster.size.budget, breakdown
    )
    yield Figure(f"{name}: sent", "kB a second", ((_sent_bytes(read) - sent) / took_s / 1e3,))
    yield Figure(
        f"{name}: memory (RSS)", "MB", (int(read("statm").split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20,)
    )
    yield Figure(f"{name}: slowest answer", "ms", (max(latencies_ms),), RESPONSE_BUDGET_MS)
    socket = cluster.machines[cluster.active].path(f"{RUNTIME}/agent.sock")
    yield Figure(f"{name}: kage status", "ms", tuple(status_ms(socket) for _ in range(3)))


def _switchover_cost(cluster: SizedCluster) -> Iterator[Figure]:
    """Measure the combined CPU time and traffic of both agents during a switchover of all hierarchies."""
    name, reads = (
        f"{cluster.size.name}, switchover",
        [cluster.proc_reader(node) for node in cluster.nodes[:2]],
    )
    before_s, sent = sum(_cpu_s(read)[0] for read in reads), sum(map(_sent_bytes, reads))
    cluster.move()
    yield Figure(
        f"{name}: CPU without the scripts", "s", (sum(_cpu_s(read)[0] for read in reads) - before_s,)
    )
    yield Figure(f"{name}: sent", "kB", ((sum(map(_sent_bytes, reads)) - sent) / 1e3,))


@contextmanager
def _polling_api(cluster: SizedCluster, node: str) -> Iterator[list[float]]:
    """Poll the API of `node` until the block exits, and yield a list that collects the response times in
    ms.
    """
    latencies_ms, stop, api = list[float](), Event(), cluster.api(node)

    def poll() -> None:
        while not stop.wait(POLL_INTERVAL_S):
            started_at = time.monotonic()
            api.events(1)
            latencies_ms.append(1_000 * (time.monotonic() - started_at))

    with ThreadPoolExecutor(1) as thread:
        polling = thread.submit(poll)
        try:
            yield latencies_ms
        finally:
            stop.set()
        polling.result()


def _cpu_s(read: Callable[[str], str]) -> tuple[float, float]:
    """Return the CPU seconds used by the agent itself and by the child processes that it has reaped."""
    user, system, children_user, children_system = map(int, read("stat").rpartition(")")[2].split()[11:15])
    return (user + system) / TICKS_PER_S, (children_user + children_system) / TICKS_PER_S


def _sent_bytes(read: Callable[[str], str]) -> int:
    """Return the number of bytes that the agent's host has sent on the interfaces of the comm paths."""
    devices = (line.partition(":") for line in read("net/dev").splitlines())
    return sum(int(counts.split()[8]) for name, _, counts in devices if name.strip() in NETWORKS)


def _simulated(count: int) -> Iterator[Figure]:
    """Measure the per-node cost of a simulated cluster of `count` nodes at startup, when idle and in a
    failover.

    Only the agents' cores (the pure state machines) run, so no datagram is encrypted or sent. The CPU time
    includes the simulator's own overhead.
    """
    name, app = f"{count} nodes, simulated", HierarchyId("app")
    nodes = tuple(NodeId(f"node-{number:02}") for number in range(count))
    paths = tuple(CommPath(name=PathId(path), priority=rank) for rank, path in enumerate(NETWORKS, 1))
    hierarchy = Hierarchy(name=app, resources=(Resource(tag=Tag("r"), kit="generic"),), nodes=nodes)
    world = World(
        Cluster(name="grown", nodes=nodes, paths=paths, hierarchies=(hierarchy,), quorum=Quorum.MAJORITY),
        checkers=(),
    )
    cpu_start_s = time.process_time()
    world.start()
    assert world.run_until(lambda: world.in_service(app) == [nodes[0]], 60_000)
    world.run(world.grant_ms)
    yield Figure(f"{name}: CPU of a node at the start", "s", ((time.process_time() - cpu_start_s) / count,))
    cpu_start_s, heartbeats = time.process_time(), world.network.heartbeats
    world.run(1_000 * CHECK_INTERVAL_S)
    node_seconds = count * CHECK_INTERVAL_S
    yield Figure(
        f"{name}: CPU of a node", "% of a core", (100 * (time.process_time() - cpu_start_s) / node_seconds,)
    )
    yield Figure(
        f"{name}: heartbeats of a node", "a second", ((world.network.heartbeats - heartbeats) / node_seconds,)
    )
    report = world.node(nodes[0]).state.published
    assert report is not None
    yield Figure(f"{name}: report on each", "bytes", (len(bytes(encode_report(report))),))
    cpu_start_s = time.process_time()
    world.power_off(nodes[0])
    assert world.run_until(lambda: world.in_service(app) == [nodes[1]], 60_000)
    yield Figure(f"{name}: CPU of a node in a failover", "s", ((time.process_time() - cpu_start_s) / count,))


def _rejection_time(size: Size) -> Figure:
    """Measure how long `kage check` takes to reject a configuration that has too many resources."""
    with TemporaryDirectory() as folder:
        path = Path(folder) / "cluster.toml"
        path.write_text(overlay("", _hierarchies(size, ("a", "b"))))
        argv = [Path(sys.executable).with_name("kage"), "--config", path, "check", "--offline"]
        started_at = time.monotonic()
        result = subprocess.run(argv, check=False, capture_output=True, text=True, timeout=60)
        took_s = time.monotonic() - started_at
    assert "supports at most" in result.stdout + result.stderr, result
    return Figure(f"{size.name}: refused by kage check", "s", (took_s,), 1.0)
