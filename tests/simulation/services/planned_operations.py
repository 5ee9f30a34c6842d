"""Planned operations without a fault fence no node and force no stop, in any order or all at once."""

import asyncio
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

from agent.core.policy.planned import departure
from agent.daemon.agent import Agent
from tests.simulation.services.layouts import Layout
from tests.simulation.services.registry import Patch, mutant, simulation
from tests.support.virtual_cluster import Host, VirtualCluster

AGENT_OPERATIONS = ("upgrade", "stop")  # These leave the applications running.
HOST_OPERATIONS = ("reboot", "leave", "switchover")


@simulation(seeds=24)
async def planned_operations(cluster: VirtualCluster) -> None:
    """Run rounds of overlapping operations, after each of which every hierarchy must be in service."""
    random, layout = cluster.random, Layout.choose(cluster.random)
    await layout.start(cluster)
    for _ in range(2):
        await asyncio.sleep(random.uniform(0, 2 * layout.dead_after_s))
        since_s = cluster.now_s
        if random.random() < 0.15:
            operations, layout = ["rolling restart"], replace(layout, paths=layout.paths + 1)
            await _run_together(cluster, [_restart_for_change(cluster, layout)])
        else:
            nodes = random.sample(layout.nodes, random.choice((1, 2, len(layout.nodes), len(layout.nodes))))
            choices = random.choice((AGENT_OPERATIONS, ("reboot",), AGENT_OPERATIONS + HOST_OPERATIONS))
            operations = [random.choice(choices) for _ in nodes]
            spread_s = random.choice((0, 0.05, layout.dead_after_s, layout.dead_after_s + layout.stop_s + 1))
            work = [
                _operate(cluster[node], operation, layout, random.uniform(0, spread_s))
                for node, operation in zip(nodes, operations, strict=True)
            ]
            await _run_together(cluster, work)
        await cluster.until(
            lambda: cluster.is_settled() or cluster.happened("fenced"), what="service to resume"
        )
        await asyncio.sleep(2 * layout.dead_after_s)  # A lease that is no longer renewed expires.
        _require_no_harm(cluster)
        await cluster.settle()
        if not set(operations) & set(HOST_OPERATIONS):
            stops = cluster.happened("stopped", since_s=since_s)
            assert not stops, f"restarting agents stopped {stops[0].detail} on {stops[0].host}"


async def _run_together(cluster: VirtualCluster, operations: list[Coroutine[Any, Any, None]]) -> None:
    """Run operations concurrently, and fail at the first self-fence or forced stop."""
    tasks = [asyncio.create_task(operation) for operation in operations]
    await cluster.until(
        lambda: all(task.done() for task in tasks) or cluster.happened("fenced", "forced"),
        900,
        what="the operations",
    )
    _require_no_harm(cluster)
    await asyncio.gather(*tasks)


def _require_no_harm(cluster: VirtualCluster) -> None:
    for harm in cluster.happened("fenced", "forced"):
        what = f"fenced {harm.host}:" if harm.kind == "fenced" else f"forced a stop on {harm.host} of"
        raise AssertionError(f"a planned operation {what} {harm.detail}")


async def _operate(host: Host, operation: str, layout: Layout, delay_s: float) -> None:
    random = host.cluster.random
    await asyncio.sleep(delay_s)
    host.cluster.log(f"{host.name}: OPERATION {operation}")
    down_s = random.choice((0.5, 1.5, 4)) * max(layout.dead_after_s, 1)
    match operation:
        case "upgrade":
            await host.restart_agent()
        case "stop":
            await host.stop_agent()
            await asyncio.sleep(down_s)
            host.start_agent()
        case "reboot":
            await host.reboot(down_s)
        case "leave":
            await host.kage("leave")
            await host.restart_agent()  # The node takes nothing over until its agent has restarted.
        case "switchover":
            name = random.choice([name for name, nodes in layout.hierarchies.items() if host.name in nodes])
            await host.kage("in-service", name, "--node", host.name)


async def _restart_for_change(cluster: VirtualCluster, layout: Layout) -> None:
    """Apply a layout with one more comm path, which restarts the agents in turn."""
    hosts = [cluster[node] for node in layout.nodes]
    host = cluster.random.choice(hosts)
    file = host.config_file.with_name("new.toml")
    file.write_text(layout.text)
    await host.kage("config", "apply", str(file))
    await cluster.until(
        lambda: all(host.is_up and len(host.agent.config.paths) == layout.paths for host in hosts),
        300,
        what="the rolling restart",
    )


@mutant(planned_operations, "fenced")
def agent_exits_without_consent() -> list[Patch]:
    """Make a stopping agent exit without a majority's consent to leave its hierarchies running."""
    return [(Agent, "_shut_down", lambda _agent: asyncio.sleep(0))]


@mutant(planned_operations, "a planned operation", first_seed=13)
def voter_exits_without_waiting_for_owners() -> list[Patch]:
    """Make a stopping voter exit although an owner still needs its vote."""
    return [(departure, "awaited_owners", lambda _context: [])]
