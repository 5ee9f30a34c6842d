"""Chooses the headline of a verdict whose ID alone does not say what the clients experience.

Scripts compare a verdict's ID, which names the phase of the hierarchy. `Verdict.headline` takes its place in
every display, for example to name a switchover, or an outage of a hierarchy that is still running.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from agent.api.reports import Advice, HierarchyView, Problem, Saying, StatusReport, Values, Verdict
from agent.health.service_state import (
    INTERRUPTED,
    SERVING,
    failed_on,
    find_first_protection,
    interrupts_service,
    is_down_for_restart,
    is_planned,
    list_withheld,
    service_state,
)

# The reasons that say which node would take over.
TAKEOVER_REASONS = {"standby", "awaits-check", "readiness-unknown", "first-choice", "first-choices", "barred"}
_RUNNING = {"in-service", "damaged"}
_MOVING = {"stopping", "not-in-service", "waiting", "stopped", "starting"}
_HEADLINE_PROBLEMS = {"no-backends", "writes-stalled", "not-serving"}  # These are the IDs of headlines.


def with_headline(status: StatusReport, hierarchy: HierarchyView, verdict: Verdict) -> Verdict:
    """Return `verdict` with the headline, tone and advice for a fault or move that its ID does not show."""
    state = service_state(status, hierarchy)
    if record := find_first_protection(status, hierarchy):
        is_running = record.state == "running"
        headline = Saying(
            id="being-protected" if is_running else "half-protected", values={"node": record.node}
        )
        if is_running:  # The command itself creates and starts the mirror.
            verdict = replace(verdict, advice=[Advice(id="wait")])
        return _without_takeover(verdict, headline, "moving" if is_running else "unknown")
    if state == INTERRUPTED and (tags := list_withheld(status, hierarchy)):
        headline = Saying(id="withheld", values={"node": hierarchy.owner or "", "tags": tags})
        return _without_takeover(verdict, headline, "moving" if is_planned(status, hierarchy) else "down")
    if hierarchy.shared_fault and state == INTERRUPTED and verdict.id in {"in-service", "starting", "failed"}:
        return _with_shared_fault(hierarchy, verdict)
    if verdict.id in _RUNNING and is_down_for_restart(hierarchy) and is_planned(status, hierarchy):
        headline = Saying(id="restarting", values={"node": hierarchy.owner or ""})
        return replace(verdict, headline=headline, tone="moving")
    if verdict.id in _RUNNING:
        verdict = _with_recovery(hierarchy, _with_client_paths(hierarchy, verdict))
        return replace(verdict, tone={SERVING: verdict.tone, INTERRUPTED: "down"}.get(state, "unknown"))
    if verdict.id in _MOVING and verdict.tone in {"moving", "warning"} and hierarchy.move is not None:
        return replace(verdict, headline=_move_headline(status, hierarchy))
    return verdict


def with_problem_headline(
    status: StatusReport, view: HierarchyView, problems: Sequence[Problem]
) -> HierarchyView:
    """Return a running hierarchy with the first of `problems` that its clients notice as its headline."""
    for problem in problems:
        id_ = "not-serving" if problem.condition and problem.state == "down" else problem.id
        is_noticed = problem.service == view.name and id_ in _HEADLINE_PROBLEMS
        if is_noticed and view.verdict is not None and service_state(status, view) == SERVING:
            headline = Saying(id=id_, values={**problem.values, "owner": view.owner or ""})
            tone = "down" if problem.state == "down" else "warning"
            # A standby would have no backends either, and a stalled replica may be on a dead node.
            why = [reason for reason in view.verdict.why if reason.id not in TAKEOVER_REASONS]
            return replace(view, verdict=replace(view.verdict, headline=headline, tone=tone, why=why))
    return view


def _without_takeover(verdict: Verdict, headline: Saying, tone: str) -> Verdict:
    """Return the verdict of a service that a guided operation keeps from every standby."""
    why = [reason for reason in verdict.why if reason.id not in {"stopped", "no-standby", *TAKEOVER_REASONS}]
    return replace(verdict, headline=headline, tone=tone, why=why)


def _with_shared_fault(hierarchy: HierarchyView, verdict: Verdict) -> Verdict:
    fault = hierarchy.shared_fault
    assert fault is not None
    values: Values = {"node": hierarchy.owner or "", "tags": [fault.tag], "nodes": fault.nodes}
    id_ = "failing-everywhere" if hierarchy.nodes.keys() <= {*fault.nodes} else "failing-on-several"
    # The expiry of a failure record starts no new attempt while the fault lasts.
    replaced = {
        "failed-there",
        "ineligible-until",
        "repairing",
        "last-resort",
        "no-standby",
        *TAKEOVER_REASONS,
    }
    return replace(
        verdict,
        headline=Saying(id=id_, values=values),
        tone="down",
        why=[reason for reason in verdict.why if reason.id not in replaced],
        advice=[
            Advice(id="shared-cause", values=values, command=f"kage recover {fault.tag}"),
            *(advice for advice in verdict.advice if advice.id not in {"wait", "look", "recover"}),
        ],
    )


def _with_recovery(hierarchy: HierarchyView, verdict: Verdict) -> Verdict:
    owner = hierarchy.owner or ""
    if verdict.id != "in-service" or not (tags := failed_on(hierarchy, owner)):
        return verdict
    values: Values = {"node": owner, "tags": tags}
    if not interrupts_service(hierarchy.resources, tags):
        return replace(verdict, headline=verdict.headline or Saying(id="damaged", values=values))
    reasons = [reason for reason in verdict.why if reason.id != "repairing"]
    return replace(verdict, headline=Saying(id="recovering", values=values), why=reasons)


def _with_client_paths(hierarchy: HierarchyView, verdict: Verdict) -> Verdict:
    """Name the most serious fault on a path to the hierarchy's virtual addresses, if there is one."""
    faults = [path for path in hierarchy.client_paths if path.state in {"failed", "unknown"}]
    if not faults:
        return verdict
    worst = max(
        faults, key=lambda path: (interrupts_service(hierarchy.resources, [path.tag]), path.state == "failed")
    )
    nodes = [path.node for path in faults if (path.address, path.state) == (worst.address, worst.state)]
    values: Values = {
        "node": hierarchy.owner or "",
        "tag": worst.tag,
        "address": worst.address,
        "nodes": nodes,
    }
    is_failed = worst.state == "failed"
    return replace(
        verdict,
        headline=Saying(id="no-answer" if is_failed else "answer-unknown", values=values),
        tone="warning",
        advice=[Advice(id="repair-client-path" if is_failed else "look", values=values), *verdict.advice],
    )


def _move_headline(status: StatusReport, hierarchy: HierarchyView) -> Saying | None:
    move = hierarchy.move
    if move is not None and move.draining:
        owner = hierarchy.owner or ""
        if move.to is None or move.to == owner:
            return Saying(id="draining-to-stop", values={"owner": owner})
        return Saying(id="draining-to-move", values={"owner": owner, "node": move.to})
    if move is None or move.to is None:
        return None
    values: Values = {"node": move.to}
    if not move.planned:
        return Saying(id="failing-over", values=values)
    if not is_planned(status, hierarchy):
        return None
    if move.to != hierarchy.owner:
        return Saying(id="switching-over", values=values)
    is_stopping = hierarchy.nodes[move.to].phase == "stopping"
    return Saying(id="restarting" if is_stopping else "starting-as-planned", values=values)
