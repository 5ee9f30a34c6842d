"""The rule that chooses the standby for a switchover if the operator names none."""

from collections.abc import Sequence

from agent.api.lookup import require_hierarchy
from agent.api.reports import HierarchyView, ReadyView, StandbyView, StatusReport
from agent.api.reports.readiness_checks import effect_of


def standbys_of(views: Sequence[ReadyView], name: str) -> list[StandbyView]:
    """Return the results of the readiness check for the standbys of one hierarchy."""
    return [standby for view in views if view.hierarchy == name for standby in view.standbys]


def select_standby(
    status: StatusReport, name: str, standbys: Sequence[StandbyView], *, is_recheck: bool
) -> str | None:
    """Return the best standby that is ready, or None.

    After None, the caller repeats the check once, because a standby may not have noticed a recent switchover
    yet. A standby that has only failed its last trial then qualifies, because the move is its next trial.
    """
    ready = {standby.node for standby in standbys if standby.ready}
    if is_recheck and not ready:
        ready = {standby.node for standby in standbys if is_ready_for_trial(standby)}
    return next((node for node in ranked_standbys(require_hierarchy(status, name)) if node in ready), None)


def describe_no_standby(hierarchy: HierarchyView, standbys: Sequence[StandbyView]) -> str:
    """Return the refusal of a switchover for which `select_standby` has found no standby."""
    return f"no standby is ready to take over {hierarchy.name}. {describe_unready(hierarchy, standbys)}"


def ranked_standbys(hierarchy: HierarchyView) -> list[str]:
    """Return the eligible standbys, best first."""
    return hierarchy.ranking or []


def is_ready_for_trial(standby: StandbyView) -> bool:
    """Return whether a standby is ready, or has no other problem than a failed trial."""
    choices = {effect_of(shortfall, standby.node).is_last_choice for shortfall in standby.shortfalls}
    return bool(standby.ready or (standby.compared_with and choices == {True}))


def describe_unready(hierarchy: HierarchyView, standbys: Sequence[StandbyView]) -> str:
    """Return the reason why each standby of a hierarchy is not known to be ready."""
    reasons = []
    for standby in standbys:
        problems = [
            found.problem if found.about == standby.node else f"{found.about}: {found.problem}"
            for found in standby.shortfalls
        ]
        state = hierarchy.nodes.get(standby.node)
        fallback = standby.why_unknown or (state and state.why_not) or "its readiness is unknown"
        reasons.append(f"{standby.node}: {'; '.join(problems) or fallback}")
    return ". ".join(reasons) or "the hierarchy is configured on only one node"
