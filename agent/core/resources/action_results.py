"""Applies the result of a finished recovery kit action to its resource and its hierarchy.

Invariants:
- An UNKNOWN result never marks a resource as failed. An inconclusive check raises an alarm, and an
  inconclusive restore or recovery is retried.
- A failed check first leads to a local recovery, as far as the resource's policy allows. The resource's
  dependencies are checked and recovered before it, because they may have caused the failure.
- A failed remove leads to a forced remove. If that fails too, `policy.stop_failure` decides whether the node
  self-fences.
- A check result or a failure that was obtained with parameters that are no longer active is ignored.
- A fault that is the same on every node causes no failover.
- A resource whose program is missing was not started by this attempt. A previous agent may still have started
  it, with a script that has since been deleted.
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

# Backoff between retries of an action with an unknown result. A service may be waiting only for an API, so
# the retry must come within five seconds of the API's return. An attempt makes only a few calls, which even a
# throttled API tolerates.
RETRY_FIRST_MS, RETRY_MOST_MS = 1_000, 4_000


def finish(machine: HierarchyMachine, tag: Tag, end: ActionFinished) -> list[Effect]:
    """Apply the result of a resource's action and return the immediate effects.

    `HierarchyMachine.advance` starts the follow-up actions.
    """
    spec, record = machine.spec_of(tag), machine.life.resources[tag]
    finished = record.running
    assert finished is not None, tag
    record.running = None
    del machine.acting[finished.id]
    if end.fault is Fault.MISSING:
        # This attempt started nothing, but a previous agent may have started the resource.
        record.started = finished.started_before
    effects = _tell_end(machine, tag, finished, end)
    if machine.life.goal is Goal.DOWN:
        return effects + _towards_down(machine, spec, finished.action, end)
    if _counts_no_more(record, finished, end):
        record.activity = Activity.UNKNOWN if finished.action is Action.RESTORE else record.activity
        machine.look_again(tag, end.at)
        return effects
    match finished.action:
        case Action.CHECK if not record.probed or machine.life.goal is Goal.PROBE:
            _probed(record, end)
            return effects
        case Action.CHECK | Action.REASSERT:
            has_result = end.outcome is not Outcome.TIMED_OUT
            if record.doubted_at is not None and finished.since >= record.doubted_at and has_result:
                record.doubted_at = None
            return effects + _checked(machine, spec, record, end)
        case Action.RESTORE:
            return effects + _restored(machine, spec, record, end)
        case Action.RECOVER:
            return effects + _recovered(machine, spec, record, end)
        # The goal changed to UP in the meantime, or only this resource is being stopped.
        case Action.REMOVE | Action.FORCE_REMOVE:
            _retired(machine, record, end)
            return effects


def why_it_stays(machine: HierarchyMachine, trouble: Trouble) -> str:
    """Return why a failure must not cause a failover even if a standby is ready, or "" if it may."""
    if not machine.spec_of(trouble.tag).failover:
        return "failover is disabled for this resource"
    if trouble.fault is Fault.EVERYWHERE:
        return "the resource would fail on every node"
    resources, works = machine.life.resources, machine.life.arrived or machine.life.past.in_part
    if trouble.fault is Fault.MISSING and works:
        # The resource is new or its program was deleted, which indicates a configuration mistake.
        return "the other resources of the hierarchy work on this node"
    if works and resources[trouble.tag].added and not all(record.added for record in resources.values()):
        return (
            "the resource has never worked with this configuration, and the other resources work on this node"
        )
    return ""


def _tell_end(machine: HierarchyMachine, tag: Tag, ended: RunningAction, end: ActionFinished) -> list[Effect]:
    """Return a notice for a finished action, except for checks and reasserts, which are routine."""
    if ended.action in {Action.CHECK, Action.REASSERT}:
        return []
    summary = say("action-ended", action=ended.action.value, outcome=say(f"outcome-{end.outcome.value}"))
    text = say("about", what=summary, why=end.detail) if end.detail else summary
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
    """Record the result of the initial check that determines whether a resource is already running."""
    match end.outcome:
        case Outcome.OK:
            life.activity, life.probed, life.started = Activity.ACTIVE, True, True
            life.stopped = False  # The resource has been started again, or it never stopped.
        case Outcome.FAILED:
            # A failed check does not prove that nothing remains of what a previous agent started.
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
    """Apply the result of a periodic check or a reassert, and schedule the next check."""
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
            # The API accepted the change, but the change is not visible yet.
            if end.fault is Fault.IN_PART and spec.reasserts:
                life.reassert_at = (end.at, *life.reassert_at)
            return _doubted(machine, spec, end.detail or "no response", end.at)
        case Outcome.FAILED if end.fault is Fault.EVERYWHERE:
            return _doubted(machine, spec, f"{end.detail} (this affects every node)", end.at)
        case Outcome.TIMED_OUT:
            life.timeouts += 1
            if life.timeouts < spec.check_failures:
                life.check_at = end.at
                return []
            reason = f"quick-check timed out {life.timeouts} times (timeout {spec.limits.check_ms} ms)"
            return _broken(machine, spec, reason, end.at)
        case Outcome.FAILED:
            return _broken(machine, spec, end.detail or "quick-check failed", end.at)


def _doubted(machine: HierarchyMachine, spec: Resource, why: str, at: Instant) -> list[Effect]:
    """Mark a resource's health as unknown, and raise an alarm unless it was already unknown."""
    record = machine.life.resources[spec.tag]
    record.timeouts = 0
    was_unknown, record.unknown_why = bool(record.unknown_why), why
    if was_unknown:
        return []
    text = say("state-unknown", why=why)
    return [machine.notify(at, Kind.RESOURCE_UNKNOWN, Severity.ALARM, text, tag=spec.tag)]


def _fine(machine: HierarchyMachine, spec: Resource, life: ResourceLife, at: Instant) -> list[Effect]:
    """Mark a resource as healthy, and emit a notice if it had failed or its health was unknown."""
    previous_problem = life.failed_why or life.unknown_why
    life.activity, life.timeouts = Activity.ACTIVE, 0
    life.failed_why, life.unknown_why, life.needs_recovery = "", "", False
    failure = machine.life.trouble
    if failure is not None and failure.tag == spec.tag:
        machine.life.trouble = None
    if not previous_problem:
        return []
    text = say("works-again", why=previous_problem)
    return [machine.notify(at, Kind.RESOURCE_RECOVERED, Severity.INFO, text, tag=spec.tag)]


def _broken(machine: HierarchyMachine, spec: Resource, why: str, at: Instant) -> list[Effect]:
    """Handle a failed check: schedule a local recovery if the policy allows it, or escalate the failure."""
    record = machine.life.resources[spec.tag]
    if machine.life.hands_off:
        return _shown(machine, spec, why, at)
    record.failed_why, record.unknown_why, record.timeouts, record.activity = why, "", 0, Activity.UNKNOWN
    record.doubted_at = None
    effects: list[Effect] = [machine.notify(at, Kind.RESOURCE_FAILED, Severity.ALARM, why, tag=spec.tag)]
    window_start = at - spec.recovery_window_ms
    record.recoveries = [recovered_at for recovered_at in record.recoveries if recovered_at > window_start]
    if not spec.local_recovery:
        _troubled(machine, spec, why)
    elif len(record.recoveries) >= spec.max_recoveries:
        exhausted = (
            f"{why}; the limit of local recoveries is reached "
            f"({len(record.recoveries)} within {spec.recovery_window_ms // 1000} s)"
        )
        _troubled(machine, spec, exhausted)
    else:
        record.needs_recovery = True
        record.recoveries.append(at)
        for tag in machine.below(spec.tag):
            if machine.spec_of(tag).check_interval_ms:
                machine.life.resources[tag].doubted_at = at
    return effects


def _shown(machine: HierarchyMachine, spec: Resource, why: str, at: Instant) -> list[Effect]:
    """Record a failed check during maintenance, when the resource may have been stopped on purpose.

    Emit one notice, attempt no recovery, and keep checking.
    """
    record = machine.life.resources[spec.tag]
    had_failed, record.failed_why, record.unknown_why, record.timeouts = bool(record.failed_why), why, "", 0
    text = say("failed-in-maintenance", why=why, hierarchy=machine.spec.name)
    return [] if had_failed else [machine.notify(at, Kind.RESOURCE_FAILED, Severity.INFO, text, tag=spec.tag)]


def _recovered(
    machine: HierarchyMachine, spec: Resource, life: ResourceLife, end: ActionFinished
) -> list[Effect]:
    match end.outcome:
        case Outcome.OK:
            effects = _fine(machine, spec, life, end.at)
            life.retries = 0
            # Dependent resources may have been affected, so check them too.
            for tag in [spec.tag, *machine.above(spec.tag)]:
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
            # Without checks, a successful restore is the only evidence that it works.
            life.added = life.added and spec.check_interval_ms > 0
            if spec.reasserts:
                life.reassert_at = tuple(later(end.at, delay_ms) for delay_ms in REASSERT_AFTER_MS)
            effects = _fine(machine, spec, life, end.at)
            if end.fault is not Fault.IN_PART:
                return effects
            return effects + _doubted(machine, spec, end.detail, end.at)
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
    """Record a failure that cannot be repaired locally as the hierarchy's failure.

    The first failure is retained, unless it cannot cause a failover and the new one can.
    """
    failure, existing = Trouble(tag=spec.tag, why=why, fault=fault), machine.life.trouble
    if existing is None or (why_it_stays(machine, existing) and not why_it_stays(machine, failure)):
        machine.life.trouble = failure


def _retry_later(machine: HierarchyMachine, spec: Resource, detail: str, at: Instant) -> list[Effect]:
    """Schedule a retry with exponential backoff after an unknown result, which never causes a failover."""
    record = machine.life.resources[spec.tag]
    wait_ms = min(RETRY_FIRST_MS << min(record.retries, 10), RETRY_MOST_MS)
    record.retries, record.retry_at = record.retries + 1, later(at, wait_ms)
    record.unknown_why = detail or "no response"
    if record.retries > 1:
        return []
    text = say("no-answer", why=record.unknown_why)
    return [machine.notify(at, Kind.RESOURCE_UNKNOWN, Severity.ALARM, text, tag=spec.tag)]


def _counts_no_more(life: ResourceLife, ended: RunningAction, end: ActionFinished) -> bool:
    """Return whether a result is obsolete because of a reload or because an operator stopped the resource.

    A removal, and any successful action other than a check, is never obsolete, because it has taken effect.
    """
    if ended.action in REMOVALS or not (ended.outdated or (life.stopped and life.probed)):
        return False
    return ended.action is Action.CHECK or end.outcome is not Outcome.OK


def _retired(machine: HierarchyMachine, life: ResourceLife, end: ActionFinished) -> None:
    """Apply the result of a removal while the hierarchy's goal is not DOWN."""
    _removed(life, end)
    if life.activity is Activity.INACTIVE:
        return
    life.stopped = False
    if life.retiring:
        # The resource cannot be stopped, so cancel the change and restart the other resources.
        machine.retire(())


def _towards_down(
    machine: HierarchyMachine, spec: Resource, action: Action, end: ActionFinished
) -> list[Effect]:
    """Apply an action's result while the hierarchy is stopping, and escalate a failed remove."""
    record = machine.life.resources[spec.tag]
    if action is Action.CHECK and not record.probed:
        _probed(record, end)
        return []
    if action not in {Action.REMOVE, Action.FORCE_REMOVE}:
        # An interrupted restore, recovery or check may have left something running, so a remove must follow.
        if record.activity is not Activity.INACTIVE or action in {Action.RESTORE, Action.RECOVER}:
            record.activity = Activity.UNKNOWN
        return []
    _removed(record, end)
    if record.activity is Activity.INACTIVE:
        return []
    if action is Action.REMOVE:
        return [machine.start(spec, Action.FORCE_REMOVE, end.at)]
    machine.life.unremoved = Unremoved(spec.tag, end.detail or end.outcome.value, since=end.at)
    return []


def _removed(life: ResourceLife, end: ActionFinished) -> None:
    """Mark a resource as stopped if the remove succeeded or it never started, and otherwise as unknown."""
    if end.outcome is Outcome.OK or life.started is False:
        life.activity, life.probed, life.unknown_why, life.started = Activity.INACTIVE, True, "", False
    else:
        life.activity = Activity.UNKNOWN
