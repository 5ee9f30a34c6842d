"""Random cluster layouts for the simulations of planned operations and of `kage plan`."""

from dataclasses import dataclass
from random import Random

from agent.config.tables import PRESETS
from tests.support.virtual_cluster import VirtualCluster, cluster_toml

# Slow stops outlast a lease, and with the slower presets also the timeouts of an agent's shutdown.
STOP_TIMES_S = {"fast": (0.1, 0.1, 1, 3), "balanced": (0.1, 1, 5, 18), "conservative": (0.1, 5, 18, 40)}


@dataclass(frozen=True)
class Layout:
    """Two nodes with an arbiter, or three nodes, with one or two hierarchies of one resource each."""

    nodes: str
    preset: str
    stop_s: float
    paths: int
    start_s: float
    load_s: float  # the longest time that a new agent process needs to load
    hierarchies: dict[str, str]  # the nodes of each hierarchy, in order of priority

    @classmethod
    def choose(cls, random: Random) -> Layout:
        nodes, preset = random.choice(("ab", "abc")), random.choice(list(PRESETS))
        hierarchies = {"app": nodes}
        if random.random() < 0.4:
            hierarchies["web"] = nodes[::-1][: random.choice((2, 3))]
        start_s, load_s = random.choice(STOP_TIMES_S[preset][:3]), random.choice((0.8, 0.8, 3))
        return cls(
            nodes,
            preset,
            random.choice(STOP_TIMES_S[preset]),
            random.choice((1, 1, 2)),
            start_s,
            load_s,
            hierarchies,
        )

    @property
    def dead_after_s(self) -> float:
        return PRESETS[self.preset].dead_after_ms / 1_000

    @property
    def text(self) -> str:
        start, stop = (f"{round(time_s * 1_000)}ms" for time_s in (self.start_s, self.stop_s))
        # A short extended lease keeps the wait for its end short.
        silence = f'arbiter_silence = "{3 * PRESETS[self.preset].dead_after_ms + 2_000}ms"'
        return cluster_toml(
            self.nodes,
            preset=self.preset,
            paths=self.paths,
            hierarchies=self.hierarchies,
            start=start,
            stop=stop,
            settings=silence,
        )

    async def start(self, cluster: VirtualCluster) -> None:
        cluster.log(str(self))
        for host in cluster.hosts.values():
            host.start_s = (0.3, self.load_s)
        await cluster.start(self.text)
