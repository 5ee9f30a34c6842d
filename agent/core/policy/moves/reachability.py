"""Handover of a hierarchy to a node that reaches more of its targets, such as backends or a database.

In a VPC, an interface never loses its carrier, so only probes can reveal that a node is cut off from its
backends. Every node that may run a hierarchy probes the same targets, whether or not it is the owner, and
reports how many it reaches.

Invariants:
- The owner hands over to an eligible node only after that node has continuously reached more targets for
  `STABLE_LEAD_MS`, because nodes notice the same target failure up to 2 s apart. A target that no node
  reaches causes no move.
- An unknown result is not treated as a count, and counts for different sets of targets are not compared.
- A node hands over for this reason at most once per `failure_timeout`. During that time it gets the hierarchy
  back only if it is needed or an operator requests it.
- The move from an owner that is *cut off* is exempt from that limit, and leaves no record. It replaces the
  takeover that would have happened if the lost comm path were the only one.
"""

from collections.abc import Collection

from agent.core.context import NodeContext
from agent.core.effects import Failure
from agent.core.events import ReachFound
from agent.core.ids import HierarchyId, Instant, NodeId, later
from agent.core.messages import ReachabilityReport
from agent.core.policy.moves import move_backoff

STABLE_LEAD_MS = 5_000


def handle_probe_result(context: NodeContext, event: ReachFound) -> None:
    """Store the number of reachable targets that the local kits have counted for a hierarchy."""
    if event.hierarchy in context.machines:
        context.machines[event.hierarchy].state.reach = event.reach


def track_leads(context: NodeContext, name: HierarchyId, eligible: Collection[NodeId], at: Instant) -> None:
    """Track since when each of the `eligible` peers has reached more targets than this node.

    Call this function in every step, because otherwise an interruption of a lead goes unnoticed.
    """
    hierarchy = context.machines[name].state
    ahead = [
        node
        for node in eligible
        if lead(context, name, node) > 0
        and (_can_rescue(context, name, node) or not has_yielded(context, name, node))
    ]
    hierarchy.outreached = {node: hierarchy.outreached.get(node, at) for node in ahead}


def reset_leads(context: NodeContext) -> None:
    """Reset the timers of peers that reach more targets, because a pause of this agent may hide a gap."""
    for machine in context.machines.values():
        machine.state.outreached.clear()


def handover_target(context: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
    """Return the peer to which this owner should hand over now because it reaches more targets, or None.

    If several peers qualify, return the first in the order that `track_leads` was given.
    """
    since = context.machines[name].state.outreached
    if not since or any(failure.hierarchy == name for failure in context.state.failures):
        return None
    ready = [
        node
        for node in since
        if context.deadlines.passed(later(since[node], STABLE_LEAD_MS), at)
        and not move_backoff.delays_optional_move(context, context.machines[name], node, at)
    ]
    return next(iter(ready), None)


def rescue_target(context: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
    """Return the peer to which this owner must fail over now because it is cut off, or None."""
    for node, since in context.machines[name].state.outreached.items():
        if _can_rescue(context, name, node) and context.deadlines.passed(later(since, STABLE_LEAD_MS), at):
            return node
    return None


def is_cut_off(context: NodeContext, name: HierarchyId, node: NodeId) -> bool:
    """Return whether `node` has lost the interface that a `link` resource of the hierarchy watches."""
    reach = _reported_reach(context, name, node)
    return reach is not None and reach.cut_off


def _can_rescue(context: NodeContext, name: HierarchyId, node: NodeId) -> bool:
    return is_cut_off(context, name, context.state.me) and not is_cut_off(context, name, node)


def lead(context: NodeContext, name: HierarchyId, node: NodeId, over: NodeId | None = None) -> int:
    """Return how many more targets `node` reaches than `over` or this node, or 0 if that is unknown."""
    base, other = (
        _reported_reach(context, name, over or context.state.me),
        _reported_reach(context, name, node),
    )
    return other.reached - base.reached if base and other and base.mark == other.mark else 0


def allows_switchback(context: NodeContext, name: HierarchyId, node: NodeId) -> bool:
    """Return whether `node` reaches no fewer targets than this node and has not recently handed over."""
    return lead(context, name, node) >= 0 and not has_yielded(context, name, node)


def has_yielded(context: NodeContext, name: HierarchyId, node: NodeId) -> bool:
    """Return whether `node` recently handed the hierarchy over although it was able to run it."""
    if node == context.state.me:
        return any(failure.hierarchy == name and failure.yielded for failure in context.state.failures)
    report = context.peer_report(node, name)
    return report is not None and report.yielded


def yield_record(context: NodeContext, name: HierarchyId, reason: str, at: Instant) -> Failure:
    """Build the record of a voluntary handover, which this node stores for `failure_timeout`."""
    spec = context.machines[name].spec
    until = later(at, spec.failure_timeout_ms)
    return Failure(
        hierarchy=name, tag=spec.resources[0].tag, until=until, why=reason, yielded=True, output=""
    )


def describe_difference(context: NodeContext, name: HierarchyId, node: NodeId) -> str:
    """Describe how many targets a peer and this node reach, or return "" if no difference is known."""
    local, remote = context.machines[name].state.reach, _reported_reach(context, name, node)
    if local is None or remote is None or not lead(context, name, node):
        return ""
    me = context.state.me
    return (
        f"{node} reaches {remote.reached} of {remote.asked} monitored network "
        f"targets and {me} reaches {local.reached}"
    )


def describe_outlook(context: NodeContext, name: HierarchyId) -> str:
    """Describe, on the owner, whether the hierarchy will move to a peer that reaches more targets.

    Return "" if no peer reaches more targets.
    """
    hierarchy, spec = context.machines[name].state, context.machines[name].spec
    peers = [node for node in spec.nodes if node != context.state.me]
    ahead = max(peers, key=lambda node: lead(context, name, node), default=None)
    if ahead is None or lead(context, name, ahead) <= 0:
        return ""
    moved = has_yielded(context, name, ahead) or any(
        failure.hierarchy == name for failure in context.state.failures
    )
    if hierarchy.hands_off:
        outcome = "the hierarchy does not move while it is in maintenance"
    elif not _can_rescue(context, name, ahead) and (
        moved
        or move_backoff.delays_optional_move(context, context.machines[name], ahead, context.state.stepped_at)
    ):
        outcome = (
            "the hierarchy does not move because it was moved recently. "
            f"To move it, run: kage switchover {name} --node {ahead}"
        )
    elif ahead in hierarchy.outreached:
        outcome = (
            f"the hierarchy moves to {ahead} if that node keeps reaching more "
            f"network targets for {STABLE_LEAD_MS // 1_000} s"
        )
    else:
        outcome = f"{ahead} is not eligible to take over"
    return f"{describe_difference(context, name, ahead)}: {outcome}"


def _reported_reach(context: NodeContext, name: HierarchyId, node: NodeId) -> ReachabilityReport | None:
    if node == context.state.me:
        return context.machines[name].state.reach
    report = context.peer_report(node, name) if node in context.state.peers else None
    return report.reach if report is not None else None
