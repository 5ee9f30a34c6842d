"""Correlated faults: the hosts of an availability zone fail, and the arbiter and the kits are disturbed."""

from agent.core.authority import arbiter_vote
from agent.core.ids import NodeId
from tests.simulated.world import World

ZONES = 3
SLOWDOWN = 20  # The factor for the duration of every kit action.


def hosts_in_zone(world: World, node: NodeId) -> tuple[NodeId, ...]:
    """Return the nodes that share a zone with `node`. The nodes are spread over the zones in turn."""
    nodes = list(world.machines)
    return tuple(nodes[nodes.index(node) % ZONES :: ZONES])


def tolerated_outage_ms(world: World) -> int:
    """Return for how long the arbiter may reject requests after a zone has failed, with no owner fenced.

    The last grant of a lost peer is up to two heartbeat intervals old. Before it expires, the owner needs a
    retry delay and two requests, of which the first may reveal that its cached record is outdated.
    """
    heartbeats = (machine.cluster.heartbeat for machine in world.machines.values())
    remaining_ms = min(heartbeat.dead_after_ms - 2 * heartbeat.interval_ms for heartbeat in heartbeats)
    latencies_ms = 2 * world.setting.latency_ms + 2 * world.setting.persist_ms
    return max(0, remaining_ms * 99 // 100 - latencies_ms - 2 * arbiter_vote.RETRY_MS)


def disturb(world: World, roll: float, outage_ms: int, latency_ms: int) -> None:
    """Slow down all kits, and let `roll` select whether the arbiter fails or is slow.

    The arbiter either rejects requests for `outage_ms`, or delays each message by up to `latency_ms`.
    """
    for machine in world.machines.values():
        machine.slow = SLOWDOWN
    if roll < 0.5:
        world.arbiter.refuses = True
        world.at(world.now + outage_ms, setattr, world.arbiter, "refuses", False)
    else:
        world.arbiter.max_extra_latency_ms = latency_ms
