"""What the end of an action means for its resource and its hierarchy.

Keeps:
- UNKNOWN never fails a resource: a check that nobody answered is an alarm, a restore or recovery
  that nobody answered is tried again;
- a failed check leads to a local recovery first, within the resource's policy, children first: what it
  rests on is checked before, as it may have failed for that;
- a remove that fails leads to a forced remove, and that failing to the end of this node (`remedies`);
- what was asked by parameters that are no longer in force says nothing;
- a fault that is the same on every node moves nothing; what isn't there to be started wasn't started by this
  agent, but perhaps by an earlier one, with a script that is gone since.
"""

from __future__ import annotations

from agent.core.effects import Effect, Kind, Severity
from agent.core.enums import REMOVALS, Action, Fault, Outcome
from agent.core.events import ActionFinished
from agent.core.ids import Instant, Tag, later
from agent.core.model import Resource
from agent.core.phrases import say
from agent.core.resources.machine import REASSERT_AFTER_MS, HierarchyMachine
from agent.core.state import Activity, Goal, ResourceLife, RunningAction, Trouble, Unremoved

# Between tries of an action that nobody answers. A service may wait for the API alone, so that one that is
# back is used within five seconds; a try is a few calls, which even an API that throttles can bear.
RETRY_FIRST_MS, RETRY_MOST_MS = 1_000, 4_000


def finish(machine: HierarchyMachine, tag: Tag, end: ActionFinished) -> list[Effect]:
    """An action of this resource ended; its effects, without the next steps (`advance` takes them)."""
    spec, life = machine.spec_of(tag), machine.life.resources[tag]
    ended = life.running
    assert ended is not None, tag
    life.running = None
    del machine.acting[ended.id]
    if end.fault is Fault.MISSING:
        life.started = ended.started_before  # nothing was begun now; an earlier agent may have started it
    effects = _tell_end(machine, tag, ended, end)
    if machine.life.goal is Goal.DOWN:
        return effects + _towards_down(machine, spec, ended.action, end)
    if _counts_no_more(life, ended, end):
        life.activity = Activity.UNKNOWN if ended.action is Action.RESTORE else life.activity
        machine.look_again(tag, end.at)
        return effects
    match ended.action:
        case Action.CHECK if not life.probed or machine.life.goal is Goal.PROBE:
            _probed(life, end)
            return effects
        case Action.CHECK | Action.REASSERT:
            answered = end.outcome is not Outcome.TIMED_OUT
            if life.doubted_at is not None and ended.since >= life.doubted_at and answered:
                life.doubted_at = None
            return effects + _checked(machine, spec, life, end)
        case Action.RESTORE:
            return effects + _restored(machine, spec, life, end)
        case Action.RECOVER:
            return effects + _recovered(machine, spec, life, end)
        case Action.REMOVE | Action.FORCE_REMOVE:  # the goal changed to UP meanwhile, or it is retiring
            _retired(machine, life, end)
            return effects


def why_it_stays(machine: HierarchyMachine, trouble: Trouble) -> str:
    """Why a failure moves nothing, wherever others are; empty if it may."""
    if not machine.spec_of(trouble.tag).failover:
        return "failover is disabled for it"
    if trouble.fault is Fault.EVERYWHERE:
        return "it would fail on every node"
    resources, works = machine.life.resources, machine.life.arrived or machine.life.past.in_part
    if trouble.fault is Fault.MISSING and works:
        return "the other resources work here"  # it is new, or was taken away: a mistake in a file
    if works and resources[trouble.tag].added and not all(each.added for each in resources.values()):
        return "it never worked with this configuration, and the other resources work here"
    return ""


def _tell_end(machine: HierarchyMachine, tag: Tag, ended: RunningAction, end: ActionFinished) -> list[Effect]:
    """Every action is worth telling but those that, when all is well, change nothing."""
    if ended.action in {Action.CHECK, Action.REASSERT}:
        return []
    ending = say("action-ended", action=ended.action.value, outcome=say(f"outcome-{end.outcome.value}"))
    text = say("about", what=ending, why=end.detail) if end.detail else ending
    severity = Severity.INFO if end.outcome in {Outcome.OK, Outcome.CANCELLED} else Severity.WARNING
    return [
        machine.notify(
            end.at,
            Kind.ACTION_FINISHED,
            severity,
            text,
            tag=tag,
            action=ended.action,
            took_ms=end.at - ended.since,
            outcome=end.outcome,
        )
    ]


def _probed(life: ResourceLife, end: ActionFinished) -> None:
    match end.outcome:
        case Outcome.OK:
            life.activity, life.probed, life.started = Activity.ACTIVE, True, True
            life.stopped = False  # it was started since, or never stopped
        case Outcome.FAILED:  # which doesn't prove that nothing is left of what an earlier agent started
            life.activity = Activity.INACTIVE if life.started is False else Activity.UNKNOWN
            life.probed = True
        case Outcome.UNKNOWN | Outcome.TIMED_OUT:
            life.activity, life.probed = Activity.UNKNOWN, True
            life.unknown_why = end.detail or "check timed out"
        case Outcome.CANCELLED:
            pass


def _checked(
    machine: HierarchyMachine, spec: Resource, life: ResourceLife, end: ActionFinished
) -> list[Effect]:
    life.check_at = machine.next_check(spec, end.at)
    match end.outcome:
        case Outcome.OK if end.fault is Fault.IN_PART:
            return _doubted(machine, spec, end.detail, end.at)
        case Outcome.OK:
            life.added = False
            return _fine(machine, spec, life, end.at)
        case Outcome.CANCELLED:
            return []
        case Outcome.UNKNOWN:
            if end.fault is Fault.IN_PART and spec.reasserts:  # accepted, and not to be seen
                life.reassert_at = (end.at, *life.reassert_at)
            return _doubted(machine, spec, end.detail or "no answer", end.at)
        case Outcome.FAILED if end.fault is Fault.EVERYWHERE:
            return _doubted(machine, spec, f"{end.detail} (the same on every node)", end.at)
        case Outcome.TIMED_OUT:
            life.timeouts += 1
            if life.timeouts < spec.check_failures:
                life.check_at = end.at
                return []
            why = f"quick-check timed out {life.timeouts} times (limit {spec.limits.check_ms} ms)"
            return _broken(machine, spec, why, end.at)
        case Outcome.FAILED:
            return _broken(machine, spec, end.detail or "quick-check failed", end.at)


def _doubted(machine: HierarchyMachine, spec: Resource, why: str, at: Instant) -> list[Effect]:
    life = machine.life.resources[spec.tag]
    life.timeouts = 0
    known, life.unknown_why = bool(life.unknown_why), why
    if known:
        return []
    text = say("state-unknown", why=why)
    return [machine.notify(at, Kind.RESOURCE_UNKNOWN, Severity.ALARM, text, tag=spec.tag)]


def _fine(machine: HierarchyMachine, spec: Resource, life: ResourceLife, at: Instant) -> list[Effect]:
    ailing = life.failed_why or life.unknown_why
    life.activity, life.timeouts = Activity.ACTIVE, 0
    life.failed_why, life.unknown_why, life.needs_recovery = "", "", False
    trouble = machine.life.trouble
    if trouble is not None and trouble.tag == spec.tag:
        machine.life.trouble = None
    if not ailing:
        return []
    text = say("works-again", why=ailing)
    return [machine.notify(at, Kind.RESOURCE_RECOVERED, Severity.INFO, text, tag=spec.tag)]


def _broken(machine: HierarchyMachine, spec: Resource, why: str, at: Instant) -> list[Effect]:
    """It doesn't work: repair it here if the policy lets us, else it is the hierarchy's trouble."""
    life = machine.life.resources[spec.tag]
    if machine.life.hands_off:
        return _shown(machine, spec, why, at)
    life.failed_why, life.unknown_why, life.timeouts, life.activity = why, "", 0, Activity.UNKNOWN
    life.doubted_at = None
    effects: list[Effect] = [machine.notify(at, Kind.RESOURCE_FAILED, Severity.ALARM, why, tag=spec.tag)]
    since = at - spec.recovery_window_ms
    life.recoveries = [each for each in life.recoveries if each > since]
    if not spec.local_recovery:
        _troubled(machine, spec, why)
    elif len(life.recoveries) >= spec.max_recoveries:
        often = f"{why}; {len(life.recoveries)} local recoveries within {spec.recovery_window_ms // 1000} s"
        _troubled(machine, spec, often)
    else:
        life.needs_recovery = True
        life.recoveries.append(at)
        for tag in machine.below(spec.tag):
            if machine.spec_of(tag).check_interval_ms:
                machine.life.resources[tag].doubted_at = at
    return effects


def _shown(machine: HierarchyMachine, spec: Resource, why: str, at: Instant) -> list[Effect]:
    """In maintenance it may well be stopped: it is told once, and checked on."""
    life = machine.life.resources[spec.tag]
    known, life.failed_why, life.unknown_why, life.timeouts = bool(life.failed_why), why, "", 0
    text = say("failed-in-maintenance", why=why, hierarchy=machine.spec.name)
    return [] if known else [machine.notify(at, Kind.RESOURCE_FAILED, Severity.INFO, text, tag=spec.tag)]


def _recovered(
    machine: HierarchyMachine, spec: Resource, life: ResourceLife, end: ActionFinished
) -> list[Effect]:
    match end.outcome:
        case Outcome.OK:
            effects = _fine(machine, spec, life, end.at)
            life.retries = 0
            for tag in [spec.tag, *machine.above(spec.tag)]:  # what rests on it may have suffered
                machine.life.resources[tag].check_at = end.at
            if end.fault is Fault.IN_PART:
                effects += _doubted(machine, spec, end.detail, end.at)
            return effects
        case Outcome.UNKNOWN:
            return _retry_later(machine, spec, end.detail, end.at)
        case Outcome.CANCELLED:
            return []
        case Outcome.FAILED | Outcome.TIMED_OUT:
            life.needs_recovery = False
            _troubled(
                machine, spec, f"{life.failed_why}; recover: {end.detail or end.outcome.value}", end.fault
            )
            return []


def _restored(
    machine: HierarchyMachine, spec: Resource, life: ResourceLife, end: ActionFinished
) -> list[Effect]:
    match end.outcome:
        case Outcome.OK:
            life.retries, life.check_at = 0, machine.next_check(spec, end.at)
            life.added = life.added and spec.check_interval_ms > 0  # else nothing will say more
            if spec.reasserts:
                life.reassert_at = tuple(later(end.at, each) for each in REASSERT_AFTER_MS)
            works = _fine(machine, spec, life, end.at)
            if end.fault is not Fault.IN_PART:
                return works
            return works + _doubted(machine, spec, end.detail, end.at)
        case Outcome.UNKNOWN:
            life.activity = Activity.UNKNOWN
            return _retry_later(machine, spec, end.detail, end.at)
        case Outcome.CANCELLED:
            life.activity = Activity.UNKNOWN
            return []
        case Outcome.FAILED | Outcome.TIMED_OUT:
            life.activity = Activity.INACTIVE if life.started is False else Activity.UNKNOWN
            life.failed_why = f"restore: {end.detail or end.outcome.value}"
            _troubled(machine, spec, life.failed_why, end.fault)
            text = life.failed_why
            return [machine.notify(end.at, Kind.RESOURCE_FAILED, Severity.ALARM, text, tag=spec.tag)]


def _troubled(machine: HierarchyMachine, spec: Resource, why: str, fault: Fault = Fault.HERE) -> None:
    """It can't be fixed here; the first such resource that may move the hierarchy decides about it."""
    trouble, known = Trouble(tag=spec.tag, why=why, fault=fault), machine.life.trouble
    if known is None or (why_it_stays(machine, known) and not why_it_stays(machine, trouble)):
        machine.life.trouble = trouble


def _retry_later(machine: HierarchyMachine, spec: Resource, detail: str, at: Instant) -> list[Effect]:
    """Nobody answered: that moves nothing; try again, more slowly each time."""
    life = machine.life.resources[spec.tag]
    wait_ms = min(RETRY_FIRST_MS << min(life.retries, 10), RETRY_MOST_MS)
    life.retries, life.retry_at = life.retries + 1, later(at, wait_ms)
    life.unknown_why = detail or "no answer"
    if life.retries > 1:
        return []
    text = say("no-answer", why=life.unknown_why)
    return [machine.notify(at, Kind.RESOURCE_UNKNOWN, Severity.ALARM, text, tag=spec.tag)]


def _counts_no_more(life: ResourceLife, ended: RunningAction, end: ActionFinished) -> bool:
    """Was it begun by other parameters, or before an operator stopped the resource? What was done is done."""
    if ended.action in REMOVALS or not (ended.outdated or (life.stopped and life.probed)):
        return False
    return ended.action is Action.CHECK or end.outcome is not Outcome.OK


def _retired(machine: HierarchyMachine, life: ResourceLife, end: ActionFinished) -> None:
    _removed(life, end)
    if life.activity is Activity.INACTIVE:
        return
    life.stopped = False
    if life.retiring:
        machine.retire(())  # it can't go: all that was to change stays as it is, and comes back


def _towards_down(
    machine: HierarchyMachine, spec: Resource, action: Action, end: ActionFinished
) -> list[Effect]:
    life = machine.life.resources[spec.tag]
    if action is Action.CHECK and not life.probed:
        _probed(life, end)
        return []
    if action not in {Action.REMOVE, Action.FORCE_REMOVE}:
        # Whatever a cut short restore, recovery or check left behind: remove will see.
        if life.activity is not Activity.INACTIVE or action in {Action.RESTORE, Action.RECOVER}:
            life.activity = Activity.UNKNOWN
        return []
    _removed(life, end)
    if life.activity is Activity.INACTIVE:
        return []
    if action is Action.REMOVE:
        return [machine.start(spec, Action.FORCE_REMOVE, end.at)]
    machine.life.unremoved = Unremoved(spec.tag, end.detail or end.outcome.value, since=end.at)
    return []


def _removed(life: ResourceLife, end: ActionFinished) -> None:
    """It is certainly out of service, or nobody can tell; what was never started here needed no remove."""
    if end.outcome is Outcome.OK or life.started is False:
        life.activity, life.probed, life.unknown_why, life.started = Activity.INACTIVE, True, "", False
    else:
        life.activity = Activity.UNKNOWN
