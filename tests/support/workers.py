"""Real agents on loopback: two nodes that vote, and workers with an application that is a file."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from agent.api.errors import ApiError
from agent.pools.reports import PoolShown
from tests.support.loopback import AgentProcess, Loopback
from tests.support.waiting import wait_until

WITHIN_S = 120.0  # on a machine that has much else to do

WORKERS = ("w1", "w2", "w3")
POOL = """
[pool.shop]
nodes = ["w1", "w2", "w3"]
least = 2
most = 2  # however busy this machine is
mode = "{mode}"

[pool.shop.resource.shop-app]
kit = "generic"
id = "shop"
restore = "{here}/script"
remove = "{here}/script"
quick_check = "{here}/script"
check_interval = "200ms"
"""


class Workers(Loopback):
    """The two nodes of `Loopback`, without quorum, and three workers."""

    def __init__(self, home: Path, mode: str = "automatic") -> None:
        super().__init__(home, grace="1s")
        text = (home / "cluster.toml").read_text()
        for lo in ("1", "2"):
            lines = "".join(f'w{i} = "127.91.{lo}.{10 + i}"\n' for i in (1, 2, 3))
            text = text.replace(f"[comm_path.lo{lo}]\n", f"[comm_path.lo{lo}]\n{lines}")
        text = text.replace('dead_after = "2s"', 'dead_after = "5s"')  # five agents on a busy machine
        text = text.replace('quorum = "none"\n', f'quorum = "none"\nworkers = {list(WORKERS)}\n')
        (home / "cluster.toml").write_text(text.replace("'", '"') + POOL.format(here=home, mode=mode))
        self.agents: dict[str, AgentProcess] = {}

    def begin(self, *nodes: str) -> None:
        """Start these agents."""
        for node in nodes:
            self.agents[node] = self.start(node)

    def pool(self, seen_by: str) -> PoolShown | None:
        """As that node shows it; None while it doesn't answer."""
        with contextlib.suppress(ApiError):
            return next(iter(self.agents[seen_by].api.run_pools()), None)
        return None

    def up(self) -> set[str]:
        """Where the application runs."""
        return {node for node in WORKERS if (self.home / f"{node}.shop-app").exists()}

    def wait_two(self) -> tuple[str, str, str]:
        """Until it runs on two and every agent answers: these, and the free one, which may be any."""
        seen = list[set[str]]()
        wait_until(lambda: seen.append(self.up()) or len(seen[-1]) == 2, WITHIN_S)
        wait_until(lambda: all(each.status() for each in self.agents.values()), WITHIN_S)
        first, second = sorted(seen[-1])
        return first, second, *({*WORKERS} - {first, second})

    def wait_up(self, *nodes: str) -> None:
        """Until it runs there and nowhere else."""
        wait_until(lambda: self.up() == {*nodes}, WITHIN_S)


@contextlib.contextmanager
def workers(home: Path, mode: str = "automatic") -> Iterator[Workers]:
    """Their files, until the end of the block."""
    made = Workers(home, mode)
    try:
        yield made
    finally:
        made.close()
