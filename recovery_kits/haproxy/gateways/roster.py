"""Decides which gateways receive new connections and which have lost theirs, without I/O.

Invariants:
- A gateway receives new connections only on evidence: its agent reports a working HAProxy that reaches the
  pools, and it has answered the last probe through the tunnel. If no gateway qualifies, the owner serves all.
- A gateway keeps its connections while it answers probes, whatever has happened to its agent.
- A failed probe alone ends no connection, because a firewall may drop the probes and admit the clients.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from agent.plan.pools.gateways import (
    DOWN,
    DRAINING,
    EXCLUDED,
    SERVING,
    TUNNEL_PORT,
    ClusterFacts,
    GatewayStatus,
    GatewayView,
)

# A node that is not lost keeps its connections through this much silence, in which it can repair its tunnel.
SILENCE_S = 10.0


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """The owner's observations of the gateways, including itself."""

    facts: ClusterFacts
    statuses: Mapping[str, GatewayStatus]  # Recent reports only.
    silent_s: Mapping[str, float] = field(default_factory=dict)  # For how long probes have been failing.
    idle_s: Mapping[str, float] = field(default_factory=dict)  # See `PeerReports.idle_s`.
    main_pool: str = ""  # Reaching this pool counts for more than reaching all others.


def build_roster(nodes: Collection[str], owner: str, evidence: Evidence) -> dict[str, GatewayView]:
    """Return the state of each gateway."""
    states = {node: _classify(node, evidence) for node in nodes}
    reached = {
        node: {name for name, pool in evidence.statuses[node].pools.items() if pool.is_reachable}
        for node in nodes
        if states[node][0] == SERVING
    }
    best = max(
        reached.values(), key=lambda pools: (evidence.main_pool in pools, len(pools)), default=set[str]()
    )
    for node, pools in reached.items():
        if best - pools:
            states[node] = EXCLUDED, f"it reaches no backend of {', '.join(sorted(best - pools))}"
    if not reached:
        states[owner] = SERVING, ""
    counts = {node: status.connections for node, status in evidence.statuses.items()}
    return {
        node: GatewayView(state=state, why=why, connections=counts.get(node))
        for node, (state, why) in states.items()
    }


def _classify(node: str, evidence: Evidence) -> tuple[str, str]:
    status, silent_s = evidence.statuses.get(node), evidence.silent_s.get(node)
    if silent_s is not None and node in evidence.facts.lost:
        return DOWN, "its node is lost"
    why = "its agent does not report" if status is None else status.error
    if silent_s is not None:
        why = why or f"it does not answer through the tunnel (UDP port {TUNNEL_PORT})"
        return DOWN if min(silent_s, evidence.idle_s.get(node, silent_s)) >= SILENCE_S else EXCLUDED, why
    if node in evidence.facts.in_maintenance:
        return DRAINING, "its node is in maintenance"
    return (EXCLUDED, why) if why else (SERVING, "")


def inherit_roster(
    previous: Mapping[str, GatewayView], owner: str, facts: ClusterFacts
) -> dict[str, GatewayView]:
    """Return the roster that a new owner uses until its first probe.

    The serving gateways keep their buckets, which lead the connections that are too young for the replicated
    list to the right gateway.
    """
    roster = {
        node: GatewayView(state=EXCLUDED, why="its node is lost") if node in facts.lost else view
        for node, view in previous.items()
    }
    # The previous owner may have been the only node that could not reach a gateway.
    roster |= {node: replace(view, state=EXCLUDED) for node, view in roster.items() if view.state == DOWN}
    return roster | {owner: GatewayView(state=SERVING)}


def busy_gateways(roster: Mapping[str, GatewayView]) -> list[str]:
    """Return the gateways that may send requests to the backends."""
    return [
        node
        for node, view in roster.items()
        if view.state == SERVING or (view.state != DOWN and view.connections != 0)
    ]


def share_of(limit: int, node: str, roster: Mapping[str, GatewayView]) -> int:
    """Return a gateway's part of a backend's concurrency limit. It is never 0, which means no limit."""
    nodes = sorted({node, *busy_gateways(roster)})
    return max(1, (limit + nodes.index(node)) // len(nodes))
