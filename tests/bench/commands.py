"""Measure the CPU time of commands and API routes on a usual cluster, and on one of ten times its size.

The three agents and the command share one process in virtual time, so a figure is the work of all of them,
without the start of an interpreter. Work that grows faster than the cluster shows as a factor above 10.
"""

import asyncio
import gc
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import cycle, islice
from pathlib import Path

from agent.api.client import AgentClient
from agent.reconfig.history import MAX_VERSIONS
from agent.storage.notice_log import MAX_NOTICES
from tests.bench.figures import Figure
from tests.support.virtual_cluster import Host, VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.kernel import Process, Program

USUAL, LARGE = 10, 100  # Hierarchies. The large cluster has full event logs and a full configuration history.
ROUTES = (
    "status",
    "evidence",
    "health",
    "events",
    "timelines",
    "history/events",
    "history/timelines",
    "ready",
    "topology",
    "sample",
    "metrics",
    "together",
    "hierarchies/h0/explain",
    "resources/h0-db/details",
    "config",
    "config/versions",
    "operations",
    "backups",
)
COMMANDS = (
    "status",
    "explain h0",
    "is-active h0",
    "events",
    "events --of h0",
    "timeline",
    "report",
    "ready",
    "metrics",
    "node list",
    "tasks",
    "pools",
    "mirror status",
    "drill reports",
    "plan node-lost a",
    "plan leave a",
    "plan switchover h0",
    "config show",
    "config history",
    "config diff b",
    "plan config apply changed.toml",
    "config apply changed.toml --dry-run",
    "config apply changed.toml",
    "maintenance on h0",
    "maintenance off h0",
    "switchover h0",
    "restart h0",
    "stop h0",
    "start h0",
)
NAMES = (*(f"GET /v1/{route}" for route in ROUTES), *(f"kage {command}" for command in COMMANDS))


def figures() -> Iterator[Figure]:
    """Yield the CPU time of each request on the large cluster, with that on the usual one as a detail."""
    usual = simulate(partial(_measure, count=USUAL))
    large = simulate(partial(_measure, count=LARGE))
    for name in NAMES:
        details = f"{usual[name]:.3f} s with {USUAL} hierarchies; factor {large[name] / usual[name]:.1f}"
        yield Figure(name, "s", (large[name],), None, details)


def _configuration(count: int, version: int) -> str:
    names = [f"h{number}" for number in range(count)]
    text = cluster_toml("abc", hierarchies=dict.fromkeys(names, "abc"))
    for name in names:
        text += resource_toml(name, f"{name}-app", more=f'depends_on = ["{name}-db"]')
        text += resource_toml(name, f"{name}-web", more=f'depends_on = ["{name}-app"]')
    return f"{text}# Version {version}\n"


def _write_change(count: int, version: int) -> None:
    Path("changed.toml").write_text(_configuration(count, version))


async def _populate(cluster: VirtualCluster, count: int) -> None:
    """Start `count` hierarchies, with as many events and configuration versions as belong to that size."""
    versions = MAX_VERSIONS * count // LARGE
    await cluster.start(_configuration(1, 0))
    for version in range(1, versions + 1):
        _write_change(count if version == versions else 1, version)
        await _run(cluster["a"], "kage config apply changed.toml")
    await cluster.settle()
    _write_change(count, 0)

    async def fill_log(host: Host) -> None:
        notices = [logged.notice for logged in host.notices()]
        for notice in islice(cycle(notices), max(0, MAX_NOTICES * count // LARGE - len(notices))):
            host.agent.notices.add(notice)

    for node in "abc":
        await cluster[node].call(fill_log(cluster[node]))
    await asyncio.sleep(30)  # The nodes replicate their events.


async def _run(host: Host, name: str) -> None:
    kind, *words = name.split()
    if kind == "kage":
        result = await host.kage(*words)
        assert result.code in {0, 1}, (name, result)  # A report may end with a warning.
        return
    client = AgentClient(host._socket, timeout_s=120)
    process = Process(host)
    status, body = await process.spawn(Program().run(partial(client._exchange, kind, words[0], None)))
    process.kill()
    assert status == 200, (name, body)


async def _time(work: Callable[[], Awaitable[None]]) -> float:
    started_s = time.process_time()
    await work()
    return time.process_time() - started_s


async def _measure(cluster: VirtualCluster, *, count: int) -> dict[str, float]:
    await _populate(cluster, count)
    gc.freeze()  # A collection would charge one request for the objects of three agents.
    try:
        return {name: await _time(partial(_run, cluster["a"], name)) for name in NAMES}
    finally:
        gc.unfreeze()
