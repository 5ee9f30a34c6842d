"""Reconciliation loop that decides this node's next actions for each hierarchy after every event.

Invariants:
- No resource of a hierarchy is started without authority over the hierarchy (`AuthorityMode.status`).
- Resources that run without authority are stopped, or the node self-fences, before another node may start
  them.
- Authority is released only when every resource is known to be stopped.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from agent.core.authority.contract import Standing
from agent.core.context import NodeContext
from agent.core.effects import CancelAction, Effect, Failure, FenceMyself, Kind, Severity, notify
from agent.core.enums import (
    Action,
    OnAuthorityLost,
    OnShutdown,
    Phase,
    Quorum,
    Reason,
)
from agent.core.ids import HierarchyId, Instant, NodeId, Tag, later
from agent.core.phrases import Phrase, Words, say
from agent.core.policy import (
    adoption,
    maintenance,
    preconditions,
    reachability,
    shutdown,
    stop_failure,
    switchback,
    takeover,
)
from agent.core.policy.eligibility import candidates, next_node, others, why_not_in_sync
from agent.core.policy.placement import why_nobody
from agent.core.resources.action_results import why_it_stays
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Activity, Candidacy, Goal, Leaving, Trouble

# Backoff bounds for local retries while a failover is not possible.
TRY_AGAIN_FIRST_MS, TRY_AGAIN_MOST_MS = 30_000, 600_000
CALM_MS = 3_600_000  # The backoff is reset after this time without a failure.


def reconcile(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Return the next actions for one hierarchy, based on this node's authority and the resource states."""
    machine, status = parts.machines[name], parts.authority.standing(name, at)
    probing = machine.life.goal is Goal.PROBE and not machine.probed
    compares_reach = machine.life.reach is not None and parts.authority.register(name).owner == parts.state.me
    reachability.compare(parts, name, others(parts, name, at) if compares_reach else (), at)
    if machine.life.ending:
        return machine.advance(at) if probing else []  # The node is already self-fencing.
    if _must_end(parts, name, at):
        return _be_harmless(parts, machine, at)
    if machine.life.stuck:
        return stop_failure.go_on(parts, machine, at)
    if probing:
        return machine.advance(at)
    match status:
        case Standing.SEEKING | Standing.EXPIRED:
            return _clear_away(parts, machine, at)
        case Standing.HELD:
            return [] if parts.is_late_to_begin(name, at) else _as_owner(parts, machine, at)
        # The previous run left the hierarchy running, so reacquire it without touching its resources.
        case Standing.NONE if parts.was_left_running(name):
            return parts.authority.seek(name, at)
        case Standing.NONE:
            return _without_authority(parts, machine, at)


def end(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Reconcile one hierarchy while the agent is stopping.

    Release the hierarchy if it is stopped. If it runs without authority, stop it or self-fence.
    """
    machine = parts.machines[name]
    if machine.is_down:
        return shutdown.give_up(parts, name, at)
    return _be_harmless(parts, machine, at) if _must_end(parts, name, at) and not machine.life.ending else []


def fail_over(parts: NodeContext, machine: HierarchyMachine, trouble: Trouble, at: Instant) -> list[Effect]:
    """Fail over after a failure that local recovery could not fix, or retry locally if that is impossible."""
    name = machine.spec.name
    successor = next_node(parts, name, at)
    obstacle = why_it_stays(machine, trouble)
    if not obstacle and successor is None:
        obstacle = why_nobody(candidates(parts, name, at))
    if obstacle:
        return _stay(parts, machine, trouble, at=at, because=obstacle)
    until = later(at, machine.spec.failure_timeout_ms)
    failure = Failure(hierarchy=name, tag=trouble.tag, until=until, why=trouble.why)
    return _give(
        parts, machine, failure, at, to=successor, why=say("about", what=trouble.tag, why=trouble.why)
    )


def _give(
    parts: NodeContext,
    machine: HierarchyMachine,
    failure: Failure,
    at: Instant,
    *,
    to: NodeId | None,
    why: Words,
) -> list[Effect]:
    """Record `failure` against this node, raise a failover alarm, and stop the hierarchy to hand it over."""
    name = machine.spec.name
    remember(parts, failure)
    machine.life.leaving = Leaving(successor=to)
    text = say("failing-over", to=str(to), why=why)
    notice = notify(at, Kind.FAILOVER_BEGUN, Severity.ALARM, text, hierarchy=name)
    return [parts.authority.record(), notice, *machine.begin(Goal.DOWN, at)]


def begin_move(
    parts: NodeContext, name: HierarchyId, at: Instant, why: Words, *, to: NodeId | None, held: bool = False
) -> list[Effect]:
    """Start a clean stop of the hierarchy, after which it is released to the node `to`.

    If `to` is None, any eligible node may take over, unless `held` keeps the hierarchy out of service. If
    `to` is this node, the hierarchy is restarted in place.
    """
    machine = parts.machines[name]
    machine.life.leaving = Leaving(successor=to, held=held)
    is_stopped = held or (to is None and machine.life.hands_off)
    text = say("move-out", why=why) if is_stopped else say("move", to=to or say("any-node"), why=why)
    text = say("move-restart", why=why) if to == parts.state.me else text
    notice = notify(at, Kind.MOVE_BEGUN, Severity.INFO, text, hierarchy=name)
    return [notice, *machine.begin(Goal.DOWN, at)]


def why_no_restart(parts: NodeContext, name: HierarchyId, at: Instant) -> str:
    """Return the reason why the hierarchy cannot be restarted in place on this node now, or "" if it can."""
    machine = parts.machines.get(name)
    if machine is None:
        return "the hierarchy is no longer configured"
    hierarchy = machine.life
    if hierarchy.hands_off:
        return "the hierarchy is in maintenance"
    if stopped := [tag for tag, resource in hierarchy.resources.items() if resource.stopped]:
        return f"an operator stopped {', '.join(stopped)}"
    if (
        hierarchy.goal is not Goal.UP
        or not hierarchy.arrived
        or hierarchy.trouble is not None
        or hierarchy.leaving is not None
    ):
        return "the hierarchy is not in service on this node, or is about to stop"
    if preconditions.keeps_running(parts, name):
        return "the hierarchy could not be started again until its former owner is fenced"
    return (
        ""
        if parts.authority.standing(name, at) is Standing.HELD
        else "this node may be about to lose ownership of the hierarchy"
    )


def begin_anew(parts: NodeContext, name: HierarchyId, at: Instant, why: str) -> list[Effect]:
    """Stop and start the hierarchy on this node without releasing ownership, if that is possible now."""
    return [] if why_no_restart(parts, name, at) else begin_move(parts, name, at, why, to=parts.state.me)


def remember(parts: NodeContext, failure: Failure) -> None:
    """Record this node's latest failure to run a hierarchy, which counts until it expires or is cleared."""
    unrelated = [record for record in parts.state.failures if record.hierarchy != failure.hierarchy]
    parts.state.failures[:] = [*unrelated, failure]


def forget_failures(parts: NodeContext, name: HierarchyId, at: Instant, why: Phrase) -> list[Effect]:
    """Clear this node's failure records for the hierarchy, and lift the restriction after a self-fence."""
    for self_fence in parts.state.remedies:
        self_fence.forgiven = self_fence.forgiven or self_fence.remedy.hierarchy == name
    if all(failure.hierarchy != name for failure in parts.state.failures):
        return []
    parts.state.failures[:] = [failure for failure in parts.state.failures if failure.hierarchy != name]
    if parts.machines[name].life.goal is Goal.DOWN:
        for _, resource in parts.machines[name].each():
            resource.failed_why = ""
    notice = notify(at, Kind.FAILURES_CLEARED, Severity.INFO, why, hierarchy=name)
    return [parts.authority.record(), notice]


def try_again(machine: HierarchyMachine) -> None:
    """Reset the recovery counts of the failed resources, so that each is recovered or restored again."""
    machine.life.trouble = None
    for spec, resource in machine.each():
        if resource.failed_why:
            resource.recoveries.clear()
            if machine.life.arrived and spec.local_recovery and resource.started is not False:
                resource.needs_recovery = True
            else:
                resource.failed_why = ""  # The resource is restored instead of recovered.


def ask_anew(machine: HierarchyMachine, tags: Collection[Tag], at: Instant) -> list[Effect]:
    """Discard the check results of resources whose parameters or timeouts have changed, and check them again.

    Failed resources are retried at once, because the configuration change may have fixed the cause.
    """
    resources = {tag: resource for tag, resource in machine.life.resources.items() if tag in tags}
    if resources and machine.life.trouble is not None:
        try_again(machine)
    for tag, resource in resources.items():
        resource.recoveries.clear()
        machine.look_again(tag, at)
        if resource.running is not None:
            resource.running.outdated = True
    running = [resource.running for resource in resources.values() if resource.running is not None]
    return [CancelAction(action.id) for action in running if action.action is Action.CHECK]


def _as_owner(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    hierarchy, name = machine.life, machine.spec.name
    # The register of this term supersedes the candidacy. Only an operator's confirmations that former owners
    # are off remain valid, until those nodes are seen again.
    hierarchy.harmless_by, hierarchy.candidacy = None, Candidacy(vouched_off=hierarchy.candidacy.vouched_off)
    if parts.was_left_running(name):
        return parts.authority.amend(replace(parts.authority.register(name), unattended=False))
    return preconditions.clear_suspects(parts, name, at) + _run(parts, machine, at)


def _run(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Return the owner's next actions: continue a move, start, fail over, switch back or monitor."""
    hierarchy, name = machine.life, machine.spec.name
    if hierarchy.leaving is not None:
        return _leave(parts, machine, hierarchy.leaving, at)
    if parts.state.departing:
        return _depart(parts, machine, at)
    if (effects := _empty(parts, machine, at)) is not None:
        return effects
    if hierarchy.goal is not Goal.UP:
        return _begin_here(parts, machine, at)
    if hierarchy.hands_off:
        return machine.advance(at)
    if hierarchy.trouble is not None:
        return fail_over(parts, machine, hierarchy.trouble, at)
    if preconditions.keeps_running(parts, name):
        return machine.advance(at)
    if hierarchy.arrived and (target := reachability.better(parts, name, at)) is not None:
        reason = reachability.difference(parts, name, target)
        return _give(
            parts, machine, reachability.yielding(parts, name, reason, at), at, to=target, why=reason
        )
    if (target := switchback.due_to(parts, machine, at)) is not None:
        return begin_move(parts, name, at, say("switchback", node=target), to=target)
    return machine.advance(at)


def _begin_here(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Start or adopt a hierarchy that this node owns, unless a restarted agent or a cloned host must wait."""
    hierarchy = machine.life
    if hierarchy.goal is Goal.PROBE and not machine.all_active and not hierarchy.settled:
        return []  # A restarted agent waits for its peers' reports, because one of them may have taken over.
    if not parts.state.addressed and not machine.some_active:
        return []  # A clone of the owner's host has the same register, but must not start the hierarchy.
    return _take_up(parts, machine, at)


def _empty(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect] | None:
    """Stop or move the hierarchy if maintenance requires it. Return None if not, or if it cannot be moved."""
    name, state = machine.spec.name, parts.state
    if maintenance.stops(state, name):
        return begin_move(parts, name, at, say("stopped-for-maintenance"), to=None)
    if not maintenance.moves_away(state, name) or preconditions.keeps_running(parts, name):
        return None
    if (to := next_node(parts, name, at)) is None:
        return None
    return begin_move(parts, name, at, say("in-maintenance", node=state.me), to=to)


def _take_up(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Bring the hierarchy in service, adopting the resources that already run.

    This is the normal path to the goal UP, and it enforces the fencing and in-sync preconditions. Local
    recovery of a running hierarchy does not pass through this function.
    """
    name, effects = machine.spec.name, list[Effect]()
    if preconditions.lacks_evidence(parts, name) and not adoption.needs_no_start(machine):
        machine.life.candidacy.waits_for = Reason.FENCING
        return adoption.probe_again(parts, machine, at)
    if machine.life.goal is Goal.PROBE and machine.acting:
        return adoption.end_probes(machine)
    # The hierarchy may have kept running after this node's own replica left the in-sync set.
    if machine.is_down and why_not_in_sync(parts, name):
        return parts.authority.release(name, at, successor=next_node(parts, name, at), held=False)
    if machine.all_active:
        effects.append(notify(at, Kind.ADOPTED, Severity.INFO, say("adopted"), hierarchy=name))
    elif machine.life.goal is Goal.PROBE and machine.life.hands_off:
        maintenance.adopt(machine, at)
        return machine.advance(at)
    for spec, resource in machine.each():
        resource.failed_why = ""
        resource.check_at = later(at, spec.check_interval_ms)
        if adoption.is_taken_to_run(machine, spec):
            resource.activity = Activity.ACTIVE
    return effects + machine.begin(Goal.UP, at)


def _leave(parts: NodeContext, machine: HierarchyMachine, leaving: Leaving, at: Instant) -> list[Effect]:
    """Continue stopping the hierarchy, then release it, or restart it if no other node can take over."""
    effects = machine.begin(Goal.DOWN, at)
    if not machine.is_down:
        return effects
    machine.life.leaving = None
    name, successor = machine.spec.name, leaving.successor
    eligible = {candidate.node for candidate in candidates(parts, name, at) if candidate.can_take}
    stays = parts.state.departing and machine.spec.on_shutdown is OnShutdown.STOP
    if successor == parts.state.me and successor in eligible:
        return effects + _take_up(parts, machine, at)  # This is a restart in place.
    if successor not in eligible:
        successor = None if leaving.held or stays else _heir(parts, machine, at)
    if parts.state.departing and successor is None and not leaving.held:
        return effects + _depart(parts, machine, at)
    if successor is None and not leaving.held and not maintenance.stops(parts.state, name):
        yielded = [
            failure for failure in parts.state.failures if failure.hierarchy == name and failure.yielded
        ]
        effects += forget_failures(parts, name, at, say("trying-here-again"))
        # Keep these records, or the hierarchy would be handed over again as soon as a peer is eligible.
        parts.state.failures += yielded
        return effects + _take_up(parts, machine, at)
    return effects + parts.authority.release(name, at, successor=successor, held=leaving.held)


def _depart(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Apply `on_shutdown` during a host shutdown: hand the hierarchy over, or stop it until the next boot."""
    name, stays = machine.spec.name, machine.spec.on_shutdown is OnShutdown.STOP
    if not machine.is_down:
        to = None if stays else _heir(parts, machine, at)
        return begin_move(
            parts, name, at, say("machine-stops-and-returns" if stays else "machine-stops"), to=to
        )
    if stays:
        return []
    return parts.authority.release(name, at, successor=_heir(parts, machine, at), held=False)


def _heir(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> NodeId | None:
    """Return the successor for an automatic handover, or None if there is none or maintenance is active."""
    return None if machine.life.hands_off else next_node(parts, machine.spec.name, at)


def _without_authority(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Stop a hierarchy for which this node has no authority, and then consider taking it over."""
    hierarchy, name, effects = machine.life, machine.spec.name, list[Effect]()
    register = parts.authority.register(name)
    hierarchy.leaving, hierarchy.trouble, hierarchy.harmless_by = None, None, None
    hierarchy.replicas.clear()
    if machine.is_down:
        parts.authority.nothing_runs(name, at)
    is_new = hierarchy.goal is Goal.PROBE and machine.spec.on_demand and register.term == 0
    if is_new and machine.application_may_run:
        # The application already ran before an operator could request it.
        return parts.authority.seek(name, at)
    is_owned_or_held = register.owner is not None or register.held
    names_this_node = register.owner == parts.state.me and parts.state.cluster.quorum is Quorum.MAJORITY
    if names_this_node and machine.is_down and not parts.authority.unheard_voters():
        return parts.authority.release(name, at, successor=None, held=False)
    if hierarchy.goal is Goal.DOWN:
        effects += machine.advance(at)
    elif hierarchy.goal is Goal.UP or is_owned_or_held or not machine.some_active:
        # Resources in an unknown state are removed too, which makes it certain that they are stopped.
        effects += machine.begin(Goal.DOWN, at)
    if machine.phase not in (Phase.STOPPED, Phase.PROBING):
        return effects
    return effects + takeover.go_on(parts, machine, at)


def _clear_away(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """While waiting for votes, remove resources that a previous run started and that no check finds.

    Once the resources are known to be stopped, the node has no self-fence deadline for them and can wait for
    votes indefinitely. A hierarchy in maintenance is touched only if such a deadline applies.
    """
    hierarchy, name = machine.life, machine.spec.name
    grant_wait_ms = parts.state.cluster.heartbeat.interval_ms * 3 // 2  # A peer's grant arrives by then.
    if not hierarchy.past.in_part or not parts.deadlines.passed(later(hierarchy.begun, grant_wait_ms), at):
        return []
    if hierarchy.goal is Goal.PROBE and machine.finds_nothing:
        return [] if hierarchy.hands_off and parts.is_left_alone(name) else machine.begin(Goal.DOWN, at)
    return machine.advance(at) if hierarchy.goal is Goal.DOWN else []


def _must_end(parts: NodeContext, name: HierarchyId, at: Instant) -> bool:
    """Return whether the hierarchy may still be running on this node after its authority has ended.

    Other nodes wait only a limited time before they start it. A hierarchy that was left running unattended at
    a clean agent stop is exempt.
    """
    authority_lost = parts.authority.standing(name, at) is Standing.NONE and parts.runs_on_authority(name)
    return authority_lost and not parts.was_left_running(name)


def _be_harmless(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Self-fence after a loss of authority, because another node may start the hierarchy after the margin.

    With `on_authority_lost = "stop"`, first try to stop the resources within `stop_timeout`.
    """
    hierarchy, cluster = machine.life, parts.state.cluster
    if cluster.on_authority_lost is OnAuthorityLost.STOP:
        if hierarchy.harmless_by is None:
            hierarchy.harmless_by, hierarchy.leaving = later(at, cluster.stop_within_ms), None
        if not parts.deadlines.passed(hierarchy.harmless_by, at):
            return machine.begin(Goal.DOWN, at)
    hierarchy.ending = True
    name = machine.spec.name
    notice = notify(
        at, Kind.FENCING_MYSELF, Severity.ALARM, say("may-not-run", hierarchy=name), hierarchy=name
    )
    return [notice, FenceMyself(f"this node has lost its authority to run {name}")]


def _stay(
    parts: NodeContext, machine: HierarchyMachine, trouble: Trouble, *, at: Instant, because: str
) -> list[Effect]:
    """Retry a failed hierarchy locally with exponential backoff, with one alarm for each failed attempt."""
    if trouble.told and not parts.deadlines.passed(trouble.retry_at, at):
        return machine.advance(at)
    if trouble.told:
        try_again(machine)
        return machine.advance(at)
    if at - machine.life.tried_at > CALM_MS:
        machine.life.tries = 0
    machine.life.tried_at = at
    wait_ms = min(TRY_AGAIN_FIRST_MS << min(machine.life.tries, 10), TRY_AGAIN_MOST_MS)
    machine.life.tries += 1
    machine.life.trouble = replace(trouble, told=True, retry_at=later(at, wait_ms))
    text = say("stays-here", why=trouble.why, because=because, seconds=wait_ms // 1000)
    notice = machine.notify(at, Kind.NOWHERE_TO_GO, Severity.ALARM, text, tag=trouble.tag)
    return [notice, *machine.advance(at)]
