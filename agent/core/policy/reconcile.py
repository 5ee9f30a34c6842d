"""What this node does about each hierarchy, decided anew after every event from what it knows.

Keeps: nothing of a hierarchy is started without authority over it (`AuthorityMode.standing`); what runs
without authority is stopped, or the node fences itself, before anybody else may start it; authority
is given up only when everything is certainly down.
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

TRY_AGAIN_FIRST_MS, TRY_AGAIN_MOST_MS = 30_000, 600_000  # local tries while there is nowhere to go
CALM_MS = 3_600_000  # after so long without trouble they begin anew


def reconcile(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """The next steps for one hierarchy."""
    machine, standing = parts.machines[name], parts.authority.standing(name, at)
    probing = machine.life.goal is Goal.PROBE and not machine.probed
    counts = machine.life.reach is not None and parts.authority.register(name).owner == parts.state.me
    reachability.compare(parts, name, others(parts, name, at) if counts else (), at)
    if machine.life.ending:
        return machine.advance(at) if probing else []  # nothing else helps
    if _must_end(parts, name, at):
        return _be_harmless(parts, machine, at)
    if machine.life.stuck:
        return stop_failure.go_on(parts, machine, at)
    if probing:
        return machine.advance(at)
    match standing:
        case Standing.SEEKING | Standing.EXPIRED:
            return _clear_away(parts, machine, at)
        case Standing.HELD:
            return [] if parts.is_late_to_begin(name, at) else _as_owner(parts, machine, at)
        case Standing.NONE if parts.was_left_running(name):  # come back to it without a touch
            return parts.authority.seek(name, at)
        case Standing.NONE:
            return _without_authority(parts, machine, at)


def end(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """All that a stopping agent does: what runs without authority ends, what is down is released."""
    machine = parts.machines[name]
    if machine.is_down:
        return shutdown.give_up(parts, name, at)
    return _be_harmless(parts, machine, at) if _must_end(parts, name, at) and not machine.life.ending else []


def fail_over(parts: NodeContext, machine: HierarchyMachine, trouble: Trouble, at: Instant) -> list[Effect]:
    """A failure that couldn't be fixed here: move the hierarchy, if there is a node to take it."""
    name = machine.spec.name
    successor = next_node(parts, name, at)
    why = why_it_stays(machine, trouble)
    if not why and successor is None:
        why = why_nobody(candidates(parts, name, at))
    if why:
        return _stay(parts, machine, trouble, at=at, because=why)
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
    """Stop it here so that another node gets it, and remember why."""
    name = machine.spec.name
    remember(parts, failure)
    machine.life.leaving = Leaving(successor=to)
    text = say("failing-over", to=str(to), why=why)
    told = notify(at, Kind.FAILOVER_BEGUN, Severity.ALARM, text, hierarchy=name)
    return [parts.authority.record(), told, *machine.begin(Goal.DOWN, at)]


def begin_move(
    parts: NodeContext, name: HierarchyId, at: Instant, why: Words, *, to: NodeId | None, held: bool = False
) -> list[Effect]:
    """Stop it here cleanly, then release it to `to` (None and not held: whoever fits)."""
    machine = parts.machines[name]
    machine.life.leaving = Leaving(successor=to, held=held)
    is_stopped = held or (to is None and machine.life.hands_off)
    begun = say("move-out", why=why) if is_stopped else say("move", to=to or say("any-node"), why=why)
    begun = say("move-restart", why=why) if to == parts.state.me else begun
    told = notify(at, Kind.MOVE_BEGUN, Severity.INFO, begun, hierarchy=name)
    return [told, *machine.begin(Goal.DOWN, at)]


def why_no_restart(parts: NodeContext, name: HierarchyId, at: Instant) -> str:
    """Why it can't stop and start here now; empty: it can."""
    machine = parts.machines.get(name)
    if machine is None:
        return "it isn't configured any more"
    life = machine.life
    if life.hands_off:
        return "it is in maintenance"
    if stopped := [tag for tag, each in life.resources.items() if each.stopped]:
        return f"an operator stopped {', '.join(stopped)}"
    if life.goal is not Goal.UP or not life.arrived or life.trouble is not None or life.leaving is not None:
        return "it isn't in service here, or about to stop"
    if preconditions.keeps_running(parts, name):
        return "it couldn't start again before the node that it was taken from is fenced"
    return "" if parts.authority.standing(name, at) is Standing.HELD else "this node may be about to lose it"


def begin_anew(parts: NodeContext, name: HierarchyId, at: Instant, why: str) -> list[Effect]:
    """Stop what is in service here, and start it again; this node owns it all the while."""
    return [] if why_no_restart(parts, name, at) else begin_move(parts, name, at, why, to=parts.state.me)


def remember(parts: NodeContext, failure: Failure) -> None:
    """Hold a failure against this node until it times out or is cleared."""
    others = [each for each in parts.state.failures if each.hierarchy != failure.hierarchy]
    parts.state.failures[:] = [*others, failure]


def forget_failures(parts: NodeContext, name: HierarchyId, at: Instant, why: Phrase) -> list[Effect]:
    """Hold nothing against this node any more."""
    for each in parts.state.remedies:
        each.forgiven = each.forgiven or each.remedy.hierarchy == name
    if all(each.hierarchy != name for each in parts.state.failures):
        return []
    parts.state.failures[:] = [each for each in parts.state.failures if each.hierarchy != name]
    if parts.machines[name].life.goal is Goal.DOWN:
        for _, life in parts.machines[name].each():
            life.failed_why = ""
    told = notify(at, Kind.FAILURES_CLEARED, Severity.INFO, why, hierarchy=name)
    return [parts.authority.record(), told]


def try_again(machine: HierarchyMachine) -> None:
    """Let everything that failed be repaired anew."""
    machine.life.trouble = None
    for spec, life in machine.each():
        if life.failed_why:
            life.recoveries.clear()
            if machine.life.arrived and spec.local_recovery and life.started is not False:
                life.needs_recovery = True
            else:
                life.failed_why = ""  # it is simply restored again


def ask_anew(machine: HierarchyMachine, tags: Collection[Tag], at: Instant) -> list[Effect]:
    """What was found of these counts no more: they have other parameters or limits.

    What failed is tried at once: it may have failed for the mistake that was corrected.
    """
    lives = {tag: life for tag, life in machine.life.resources.items() if tag in tags}
    if lives and machine.life.trouble is not None:
        try_again(machine)
    for tag, life in lives.items():
        life.recoveries.clear()
        machine.look_again(tag, at)
        if life.running is not None:
            life.running.outdated = True
    running = [life.running for life in lives.values() if life.running is not None]
    return [CancelAction(each.id) for each in running if each.action is Action.CHECK]


def _as_owner(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    life, name = machine.life, machine.spec.name
    # The register of this term says the rest; a word on those it was taken from holds until they are heard.
    life.harmless_by, life.candidacy = None, Candidacy(vouched_off=life.candidacy.vouched_off)
    if parts.was_left_running(name):
        return parts.authority.amend(replace(parts.authority.register(name), unattended=False))
    return preconditions.clear_suspects(parts, name, at) + _run(parts, machine, at)


def _run(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    life, name = machine.life, machine.spec.name
    if life.leaving is not None:
        return _leave(parts, machine, life.leaving, at)
    if parts.state.departing:
        return _depart(parts, machine, at)
    if (emptied := _empty(parts, machine, at)) is not None:
        return emptied
    if life.goal is not Goal.UP:
        return _begin_here(parts, machine, at)
    if life.hands_off:
        return machine.advance(at)
    if life.trouble is not None:
        return fail_over(parts, machine, life.trouble, at)
    if preconditions.keeps_running(parts, name):
        return machine.advance(at)
    if life.arrived and (better := reachability.better(parts, name, at)) is not None:
        why = reachability.difference(parts, name, better)
        return _give(parts, machine, reachability.yielding(parts, name, why, at), at, to=better, why=why)
    if (better := switchback.due_to(parts, machine, at)) is not None:
        return begin_move(parts, name, at, say("switchback", node=better), to=better)
    return machine.advance(at)


def _begin_here(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Start what this node owns, or go on with what it finds."""
    life = machine.life
    if life.goal is Goal.PROBE and not machine.all_active and not life.settled:
        return []  # a restarted agent looks around first: a peer may have taken it over meanwhile
    if not parts.state.addressed and not machine.some_active:
        return []  # a copy of the owner owns it by its register, too
    return _take_up(parts, machine, at)


def _empty(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect] | None:
    """Stop it, or give it away, where maintenance says so; None: it doesn't, or nobody can take it."""
    name, state = machine.spec.name, parts.state
    if maintenance.stops(state, name):
        return begin_move(parts, name, at, say("stopped-for-maintenance"), to=None)
    if not maintenance.moves_away(state, name) or preconditions.keeps_running(parts, name):
        return None
    if (to := next_node(parts, name, at)) is None:
        return None
    return begin_move(parts, name, at, say("in-maintenance", node=state.me), to=to)


def _take_up(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """The only way to the goal UP; repairs of what is up don't come by here."""
    name, effects = machine.spec.name, list[Effect]()
    if preconditions.lacks_evidence(parts, name) and not adoption.needs_no_start(machine):
        machine.life.candidacy.waits_for = Reason.FENCING
        return adoption.probe_again(parts, machine, at)
    if machine.life.goal is Goal.PROBE and machine.acting:
        return adoption.end_probes(machine)
    if machine.is_down and why_not_in_sync(parts, name):  # it ran on without its own copy
        return parts.authority.release(name, at, successor=next_node(parts, name, at), held=False)
    if machine.all_active:
        effects.append(notify(at, Kind.ADOPTED, Severity.INFO, say("adopted"), hierarchy=name))
    elif machine.life.goal is Goal.PROBE and machine.life.hands_off:
        maintenance.adopt(machine, at)
        return machine.advance(at)
    for spec, life in machine.each():
        life.failed_why = ""
        life.check_at = later(at, spec.check_interval_ms)
        if adoption.is_taken_to_run(machine, spec):
            life.activity = Activity.ACTIVE
    return effects + machine.begin(Goal.UP, at)


def _leave(parts: NodeContext, machine: HierarchyMachine, leaving: Leaving, at: Instant) -> list[Effect]:
    effects = machine.begin(Goal.DOWN, at)
    if not machine.is_down:
        return effects
    machine.life.leaving = None
    name, successor = machine.spec.name, leaving.successor
    fit = {each.node for each in candidates(parts, name, at) if each.can_take}
    stays = parts.state.departing and machine.spec.on_shutdown is OnShutdown.STOP
    if successor == parts.state.me and successor in fit:
        return effects + _take_up(parts, machine, at)  # it was to begin anew
    if successor not in fit:
        successor = None if leaving.held or stays else _heir(parts, machine, at)
    if parts.state.departing and successor is None and not leaving.held:
        return effects + _depart(parts, machine, at)
    if successor is None and not leaving.held and not maintenance.stops(parts.state, name):
        yielded = [each for each in parts.state.failures if each.hierarchy == name and each.yielded]
        effects += forget_failures(parts, name, at, say("trying-here-again"))
        parts.state.failures += yielded  # else it would be given away at once when another one can
        return effects + _take_up(parts, machine, at)
    return effects + parts.authority.release(name, at, successor=successor, held=leaving.held)


def _depart(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """The machine stops: another node gets it, or it stays down until this one is back."""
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
    """Who gets it unasked."""
    return None if machine.life.hands_off else next_node(parts, machine.spec.name, at)


def _without_authority(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    life, name, effects = machine.life, machine.spec.name, list[Effect]()
    register = parts.authority.register(name)
    life.leaving, life.trouble, life.harmless_by = None, None, None
    life.replicas.clear()
    if machine.is_down:
        parts.authority.nothing_runs(name, at)
    is_new = life.goal is Goal.PROBE and machine.spec.on_demand and register.term == 0
    if is_new and machine.application_may_run:
        return parts.authority.seek(name, at)  # it ran before anybody could ask for it
    foreign = register.owner is not None or register.held
    ours = register.owner == parts.state.me and parts.state.cluster.quorum is Quorum.MAJORITY
    if ours and machine.is_down and not parts.authority.unheard_voters():
        return parts.authority.release(name, at, successor=None, held=False)
    if life.goal is Goal.DOWN:
        effects += machine.advance(at)
    elif life.goal is Goal.UP or foreign or not machine.some_active:
        effects += machine.begin(Goal.DOWN, at)  # what can't be told is removed as well: then it is certain
    if machine.phase not in (Phase.STOPPED, Phase.PROBING):
        return effects
    return effects + takeover.go_on(parts, machine, at)


def _clear_away(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """While votes are missing, remove what an earlier agent ran here and no check finds.

    Once that is certain, nothing has to end with this node's time, and it may wait for as long as it takes.
    What is in maintenance is touched only for that reason.
    """
    life, name = machine.life, machine.spec.name
    soon_ms = parts.state.cluster.heartbeat.interval_ms * 3 // 2  # a peer's grant is here by then
    if not life.past.in_part or not parts.deadlines.passed(later(life.begun, soon_ms), at):
        return []
    if life.goal is Goal.PROBE and machine.finds_nothing:
        return [] if life.hands_off and parts.is_left_alone(name) else machine.begin(Goal.DOWN, at)
    return machine.advance(at) if life.goal is Goal.DOWN else []


def _must_end(parts: NodeContext, name: HierarchyId, at: Instant) -> bool:
    """Does it run here while others wait only so long for its end? What was left cleanly may stay."""
    over = parts.authority.standing(name, at) is Standing.NONE and parts.runs_on_authority(name)
    return over and not parts.was_left_running(name)


def _be_harmless(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """The authority for what runs here is gone: another node may start it after the margin."""
    life, cluster = machine.life, parts.state.cluster
    if cluster.on_authority_lost is OnAuthorityLost.STOP:
        if life.harmless_by is None:
            life.harmless_by, life.leaving = later(at, cluster.stop_within_ms), None
        if not parts.deadlines.passed(life.harmless_by, at):
            return machine.begin(Goal.DOWN, at)
    life.ending = True
    name = machine.spec.name
    told = notify(at, Kind.FENCING_MYSELF, Severity.ALARM, say("may-not-run", hierarchy=name), hierarchy=name)
    return [told, FenceMyself(f"this node may no longer run {name}")]


def _stay(
    parts: NodeContext, machine: HierarchyMachine, trouble: Trouble, *, at: Instant, because: str
) -> list[Effect]:
    """Nowhere to go: say so once, and try again here, more slowly each time."""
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
    told = machine.notify(at, Kind.NOWHERE_TO_GO, Severity.ALARM, text, tag=trouble.tag)
    return [told, *machine.advance(at)]
