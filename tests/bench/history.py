"""Measure the agent's CPU time for `kage report` and for the console's history, with full event logs.

Two agents of the virtual cluster have 100 hierarchies. Their logs are filled with switchovers, so that
every event concerns a hierarchy, and with an agent restart after each round.
"""

import asyncio
import time
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import cycle
from typing import Any

from agent.core.effects import Kind, Severity, notify
from agent.core.enums import Action, Outcome, Reason
from agent.core.ids import HierarchyId, Tag
from agent.storage.notice_log import MAX_NOTICES
from agent.system.clock import boottime_ms
from tests.bench.figures import Figure
from tests.support.virtual_cluster import Host, VirtualCluster, cluster_toml, simulate

HIERARCHIES = [HierarchyId(f"app{number}") for number in range(100)]
BUDGET_S = 0.5
COMMANDS = {"kage report": ("report", "--json"), "kage timeline": ("timeline", "--json")}
Steps = Sequence[tuple[Kind, dict[str, Any]]]
STOP: Steps = [
    (Kind.MOVE_BEGUN, {}),
    (Kind.ACTION_FINISHED, {"action": Action.REMOVE, "outcome": Outcome.OK, "took_ms": 1}),
    (Kind.OUT_OF_SERVICE, {}),
    (Kind.OWNERSHIP_RELEASED, {}),
]
START: Steps = [
    (Kind.OWNERSHIP_SOUGHT, {"reason": Reason.HANDED_OVER}),
    (Kind.OWNERSHIP_TAKEN, {}),
    (Kind.ACTION_FINISHED, {"action": Action.RESTORE, "outcome": Outcome.OK, "took_ms": 1}),
    (Kind.IN_SERVICE, {}),
]


def figures(times: int) -> Iterator[Figure]:
    """Measure both commands, whose routes the console uses too. The time includes the command's own."""
    for label, values in simulate(partial(_measure, times)).items():
        yield Figure(f"{label}, {len(HIERARCHIES)} hierarchies, full event logs", "s", values, BUDGET_S)


async def _measure(times: int, cluster: VirtualCluster) -> dict[str, tuple[float, ...]]:
    await cluster.start(cluster_toml("ab", hierarchies=dict.fromkeys(HIERARCHIES, "ab")))
    await _fill_logs(cluster)
    results = dict[str, tuple[float, ...]]()
    for label, arguments in COMMANDS.items():
        values = list[float]()
        for _ in range(times + 1):  # The first run fetches the peer's events.
            started_s = time.process_time()
            result = await cluster["a"].kage(*arguments)
            values.append(time.process_time() - started_s)
            assert result.code == 0, result
        results[label] = tuple(values[1:])
    return results


async def _fill_logs(cluster: VirtualCluster) -> None:
    added = 0
    for source, target in cycle([("a", "b"), ("b", "a")]):
        for name in HIERARCHIES:
            added += await cluster[source].call(_log(cluster[source], name, STOP))
            added += await cluster[target].call(_log(cluster[target], name, START))
        await cluster[source].call(_log(cluster[source], None, [(Kind.AGENT_STARTED, {"took_ms": 1})]))
        if added >= 2 * MAX_NOTICES:
            return
        await asyncio.sleep(1)


async def _log(host: Host, name: HierarchyId | None, steps: Steps) -> int:
    for kind, facts in steps:
        tag = Tag(f"{name}-db") if kind is Kind.ACTION_FINISHED else None
        effect = notify(boottime_ms(), kind, Severity.INFO, kind.value, hierarchy=name, tag=tag, **facts)
        host.agent.notices.add(effect.notice)
    return len(steps)
