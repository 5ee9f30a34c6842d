"""What `kage plan` predicts is what happens, also if a voter is already down."""

import asyncio

import msgspec

from agent.api.reports import PlanReport
from agent.core.authority.arbiter_vote import READ_INTERVAL_MS
from agent.plan.incidents import AgentStops
from agent.server.views import plan as plan_view
from tests.simulation.services.layouts import Layout
from tests.simulation.services.registry import Patch, mutant, simulation
from tests.support.virtual_cluster import ARBITER, Host, VirtualCluster
from tests.support.virtual_cluster.devices import VirtualKit

EVENTS = ("leave", "leave", "leave", "node-lost", "in-service", "upgrade", "path-lost", "resource-failed")


@simulation(seeds=24)
async def plan_predictions(cluster: VirtualCluster) -> None:
    """Plan an event and cause it. Each hierarchy must end where predicted, interrupted only if predicted."""
    random, layout = cluster.random, Layout.choose(cluster.random)
    await layout.start(cluster)
    await asyncio.sleep(2 * layout.dead_after_s)
    if random.random() < 0.6:
        await _lose_voter(cluster, layout)
    hosts = [cluster[node] for node in layout.nodes if cluster[node].is_up]
    event, target, name = random.choice(EVENTS), random.choice(hosts), random.choice(list(layout.hierarchies))
    arguments = {
        "in-service": (name, "--node", target.name),
        "upgrade": ("kagemusha.deb",),
        "path-lost": ("net1",),
        "resource-failed": (f"{name}-db",),
    }.get(event, (target.name,))
    observer = random.choice(hosts)
    result = await observer.kage("plan", event, *arguments, "--json")
    assert result.stdout, f"kage plan {event} failed: {result.stderr}"
    plan, before, since_s = (
        msgspec.json.decode(result.stdout, type=PlanReport),
        _places(cluster, layout),
        cluster.now_s,
    )
    match event:
        case "leave":
            await target.shut_down()
        case "node-lost":
            target.power_off()
        case "in-service":
            await observer.kage(event, *arguments, "--no-wait")
        case "upgrade":
            await _upgrade(hosts, layout)
        case "path-lost":
            cluster.network.cut_paths.add(1)
        case "resource-failed":
            for node in cluster.hosts_running(f"{name}-db"):
                cluster[node].broken.add(f"{name}-db")
            await asyncio.sleep(VirtualKit.default_check_interval_ms / 1_000)
    await _wait_until_quiet(cluster, layout)
    after, stops = _places(cluster, layout), cluster.happened("stopped", since_s=since_s)
    for predicted in plan.hierarchies:
        name = predicted.hierarchy
        was_interrupted = any(stop.detail == f"{name}-db" for stop in stops)
        actual = _describe(before[name], after[name], was_interrupted=was_interrupted)
        expected = _describe(predicted.before, predicted.after, was_interrupted=predicted.out_ms > 0)
        assert actual == expected, (
            f"plan {event} {arguments[0]} predicted that {name} {expected}, but it {actual}"
        )


def _describe(before: str | None, after: str | None, *, was_interrupted: bool) -> str:
    if before is not None and before == after:
        return f"{'restarts' if was_interrupted else 'keeps running'} on {before}"
    return f"goes from {before or 'no node'} to {after or 'no node'}"


def _places(cluster: VirtualCluster, layout: Layout) -> dict[str, str | None]:
    return {name: next(iter(cluster.hosts_running(f"{name}-db")), None) for name in layout.hierarchies}


async def _lose_voter(cluster: VirtualCluster, layout: Layout) -> None:
    random = cluster.random
    voter = random.choice([*layout.nodes, ARBITER][:3])
    if voter == ARBITER:
        cluster.log("the arbiter is down")
        cluster.arbiter.is_down = True
        await asyncio.sleep(READ_INTERVAL_MS / 1_000)  # The nodes notice at their next routine read.
    elif (way := random.choice(("power cut", "shutdown", "agent stop"))) == "power cut":
        cluster[voter].power_off()
    else:
        await (cluster[voter].shut_down() if way == "shutdown" else cluster[voter].stop_agent())
    await _wait_until_quiet(cluster, layout)


async def _upgrade(hosts: list[Host], layout: Layout) -> None:
    """Restart the agents one at a time, in the order of the plan."""
    for host in sorted(hosts, key=lambda host: len(host.running)):
        await host.restart_agent()
        await asyncio.sleep(2 * layout.dead_after_s)


async def _wait_until_quiet(cluster: VirtualCluster, layout: Layout) -> None:
    """Wait until nothing has started or stopped for longer than any lease or stop lasts."""
    specs = [host.agent.config.cluster for host in cluster.hosts.values() if host.is_up]
    lease_s = max((spec.alone_ms + 3 * spec.runs_ms for spec in specs), default=0) / 1_000
    since_s, quiet_s = cluster.now_s, lease_s + max(layout.start_s, layout.stop_s) + 1
    await cluster.until(
        lambda: cluster.now_s - max(since_s, cluster.history[-1].at_s) > quiet_s, 600, what="a stable state"
    )


@mutant(plan_predictions, "plan leave")
def plan_treats_leave_as_agent_stop() -> list[Patch]:
    """Make `kage plan leave` assume that the applications of the node keep running."""
    return [(plan_view, "NodeLeaves", AgentStops)]
