"""Mutants of the policy that hands a hierarchy over to a node that reaches more of its targets."""

from collections.abc import Collection
from dataclasses import replace

from agent.core.context import NodeContext
from agent.core.events import ReachFound
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import ReachabilityReport
from agent.core.policy.moves import reachability
from tests.simulation.mutations import Patch, mutant


@mutant
def handover_without_stable_lead() -> list[Patch]:
    """Make the owner hand over as soon as a peer reaches more targets, without waiting for a stable lead."""

    def at_once(node_context: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
        return next(iter(node_context.machines[name].state.outreached), None)

    return [(reachability, "handover_target", at_once)]


@mutant
def interrupted_lead_not_reset() -> list[Patch]:
    """Keep timing a peer's lead in reachable targets after that lead was interrupted."""
    compare = reachability.track_leads

    def keep_leads(
        node_context: NodeContext, name: HierarchyId, fit: Collection[NodeId], at: Instant
    ) -> None:
        hierarchy = node_context.machines[name].state
        before = hierarchy.outreached
        compare(node_context, name, fit, at)
        hierarchy.outreached |= before

    return [(reachability, "track_leads", keep_leads)]


@mutant
def unknown_reach_counts_as_zero() -> list[Patch]:
    """Treat an unknown probe result as zero reachable targets."""
    found = reachability.handle_probe_result

    def none_found(node_context: NodeContext, event: ReachFound) -> None:
        found(
            node_context, replace(event, reach=event.reach or ReachabilityReport(reached=0, asked=1, mark=""))
        )

    return [(reachability, "handle_probe_result", none_found)]


@mutant
def handover_not_rate_limited() -> list[Patch]:
    """Ignore earlier reachability handovers, so that a hierarchy can move back and forth without delay."""
    better = reachability.handover_target

    def forgetful(node_context: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
        failures, node_context.state.failures = node_context.state.failures, []
        try:
            return better(node_context, name, at)
        finally:
            node_context.state.failures = failures

    return [
        (reachability, "handover_target", forgetful),
        (reachability, "has_yielded", lambda parts, name, node: False),
    ]
