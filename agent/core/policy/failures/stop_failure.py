"""Handling of a resource that cannot be removed: the node self-fences, but not repeatedly.

Invariants:
- A failover or a host shutdown never stalls halfway. Self-fencing stops the resource, so that other nodes may
  start it.
- A planned move is aborted instead (`may_abort`), and a planned stop leaves the resource as it is.
- Outside maintenance, the node keeps trying to remove a resource that is left as it is.
- The same resource causes at most one self-fence within twice `failure_timeout`, and the node remembers this
  across reboots and agent restarts. A service that fails on every node and has a broken stop script therefore
  cannot reset the hosts in an endless loop. The second time, the resource is left as it is and an alarm is
  raised.
- A node that has lost its authority over a resource that it started, and cannot remove it, self-fences
  regardless of earlier self-fences, unless the hierarchy is exempt from its lease.
- A resource that no agent started on this node causes no self-fence. Either it started at boot and would do
  so again, or it was started by hand, and neither case justifies interrupting other services.
- A resource that a new configuration, including the cluster's first, introduced and that has never worked
  causes no self-fence, unless a resource that did work has failed.
"""

from agent.core.authority.contract import AuthorityStatus
from agent.core.context import NodeContext
from agent.core.effects import Effect, FenceMyself, Kind, SelfFenceRecord, Severity, notify
from agent.core.enums import Action, PeerStanding
from agent.core.ids import HierarchyId, Instant, NodeId, Tag, later
from agent.core.policy.failures import tracking
from agent.core.policy.ownership import definitions
from agent.core.policy.ownership.eligibility import active_failure, out_of_sync_reason
from agent.core.policy.planned import maintenance
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import RecentSelfFence, RemoveFailure
from agent.core.text.output import attach_output, separate_output
from agent.core.text.phrases import Phrase, message

RETRY_MS = 30_000  # the interval between attempts to remove a resource that is left as it is
PERSIST_TIMEOUT_MS = (
    1_000  # The node self-fences after this time even if the self-fence record is not on disk.
)


def handle_stop_failure(context: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Handle a resource that even a forced remove could not stop.

    Either persist a self-fence record and then self-fence, or leave the resource to the operator.
    """
    name, unremoved = machine.spec.name, machine.state.unremoved
    if unremoved is None or machine.state.ending:
        return []
    has_no_authority = context.authority.status(name, at) is AuthorityStatus.NONE
    must_fence = machine.state.past.was_up and has_no_authority and not context.is_lease_exempt(name)
    leaving = machine.state.leaving
    if leaving is not None and leaving.planned and context.state.is_shutting_down:
        leaving.planned = unremoved.stays = False
    if unremoved.stays and not must_fence:
        return _retry_when_due(context, machine, unremoved, at)
    if unremoved.serial is None:
        if not machine.state.past.was_up and not machine.state.past.unknown:
            return _leave_to_operator(machine, unremoved, at, message("no-reset-not-started"))
        if not must_fence and _never_worked(context, machine, unremoved.tag, at):
            return _leave_to_operator(machine, unremoved, at, message("no-reset-never-worked"))
        if not must_fence and _recently_self_fenced(context, name, unremoved.tag, at):
            return _leave_to_operator(machine, unremoved, at, message("no-reset-again"))
        if (
            not must_fence
            and leaving is not None
            and leaving.planned
            and is_meant_to_stay_down(context, machine)
        ):
            return _leave_to_operator(machine, unremoved, at, message("no-reset-planned", hierarchy=name))
        return _record_self_fence(context, machine, unremoved, at)
    if context.state.ownership.durable_serial < unremoved.serial and not context.deadlines.passed(
        later(unremoved.since, PERSIST_TIMEOUT_MS), at
    ):
        context.deadlines.reevaluate_on_write()
        return []
    machine.state.ending = True
    return [FenceMyself(f"{unremoved.tag} cannot be removed: {unremoved.why}")]


def is_meant_to_stay_down(context: NodeContext, machine: HierarchyMachine) -> bool:
    """Return whether the stop in progress is for an operator's hold or for maintenance, instead of a move."""
    leaving = machine.state.leaving
    return (leaving is not None and leaving.held) or maintenance.keeps_stopped(
        context.state, machine.spec.name
    )


def may_abort(context: NodeContext, machine: HierarchyMachine, at: Instant) -> bool:
    """Return whether planned work has failed to stop the hierarchy, and this node may start it again.

    The node must hold its lease, and no remnant of a stop action may be able to stop the service later.
    """
    name, leaving, unremoved = machine.spec.name, machine.state.leaving, machine.state.unremoved
    if leaving is None or not leaving.planned:
        return False
    return (
        unremoved is not None
        and unremoved.serial is None
        and context.authority.status(name, at) is AuthorityStatus.HELD
        and not context.state.is_shutting_down
        and not any(record.lingers for _, record in machine.resources())
        and not context.awaits_fencing(name)
        and not definitions.is_superseded(context, name)
        and not out_of_sync_reason(context, name)
        and not tracking.failed_check(machine)
    )


def retry_removal(machine: HierarchyMachine) -> bool:
    """Retry the removal of a resource that was left to the operator. Return whether there was one."""
    hierarchy = machine.state
    if hierarchy.unremoved is None or not hierarchy.unremoved.stays or hierarchy.ending:
        return False
    hierarchy.unremoved = None
    return True


def report_past_self_fences(context: NodeContext, at: Instant) -> list[Effect]:
    """Report each self-fence once after the reboot, because its original alarm could not be read in time."""
    effects = list[Effect]()
    for entry in context.state.remedies:
        if entry.told or entry.remedy.hierarchy not in context.machines:
            continue
        entry.told, record = True, entry.remedy
        why, output = separate_output(record.why, record.output)
        text = attach_output(
            message("was-reset", tag=record.tag, why=why, hierarchy=record.hierarchy), output
        )
        effects.append(notify(at, Kind.RESOURCE_FAILED, Severity.ALARM, text, hierarchy=record.hierarchy))
    return effects


def stuck_rejection(machine: HierarchyMachine, me: NodeId) -> str:
    """Return the rejection for an operator command while a resource cannot be removed on this node, or ""."""
    unremoved = machine.state.unremoved
    if not machine.state.stuck:
        return ""
    if unremoved is None or not unremoved.stays:
        return f"a resource cannot be removed on {me}, so that node is self-fencing"
    return (
        f"{unremoved.tag} cannot be removed on {me}. Stop it manually on that node, "
        f"then run: kage recover {unremoved.tag}"
    )


def _retry_when_due(
    context: NodeContext, machine: HierarchyMachine, unremoved: RemoveFailure, at: Instant
) -> list[Effect]:
    """Repeat the removal of a resource that stays, unless that could affect the service on another node."""
    record = machine.state.resources.get(unremoved.tag)
    name, owner = machine.spec.name, context.authority.register(machine.spec.name).owner
    if record is None or record.running is not None:
        return []
    if machine.state.hands_off and not maintenance.keeps_stopped(context.state, name):
        return []
    may_run_elsewhere = owner is not None and context.peer_status(owner) in (
        PeerStanding.ALIVE,
        PeerStanding.LEFT,
    )
    if may_run_elsewhere and machine.spec_of(unremoved.tag).untrusted_check:
        return []
    if not context.deadlines.passed(unremoved.retry_at, at):
        return []
    unremoved.retry_at = later(at, RETRY_MS)
    return [machine.start_action(machine.spec_of(unremoved.tag), Action.REMOVE, at)]


def _never_worked(context: NodeContext, machine: HierarchyMachine, tag: Tag, at: Instant) -> bool:
    """Return whether the unremovable resource has never worked, so that no service waits for it to stop.

    The stop was then caused only by an operator's command or by the failure of a newly added resource. Return
    False while the host is shutting down.
    """
    failed, resources = active_failure(context, machine.spec.name, at), machine.state.resources
    to_blame = failed.tag if failed is not None and failed.tag in resources else tag
    # A term above 1 proves that there was an earlier owner, even to a node that has lost its own state.
    untried = machine.state.past.untried and context.authority.register(machine.spec.name).term <= 1
    added = resources[tag].added and resources[to_blame].added
    return (untried or added) and not context.state.is_shutting_down


def _recently_self_fenced(context: NodeContext, name: HierarchyId, tag: Tag, at: Instant) -> bool:
    entries = [
        entry for entry in context.state.remedies if (entry.remedy.hierarchy, entry.remedy.tag) == (name, tag)
    ]
    return any(not context.deadlines.passed(entry.until, at) for entry in entries)


def _record_self_fence(
    context: NodeContext, machine: HierarchyMachine, unremoved: RemoveFailure, at: Instant
) -> list[Effect]:
    """Persist a self-fence record for the resource, and raise the alarm that announces the self-fence."""
    name = machine.spec.name
    self_fence = SelfFenceRecord(
        hierarchy=name, tag=unremoved.tag, why=unremoved.why, output=unremoved.output
    )
    others = [
        entry for entry in context.state.remedies if at < entry.until and entry.remedy.tag != unremoved.tag
    ]
    until = later(at, 2 * machine.spec.failure_timeout_ms)
    context.state.remedies[:] = [*others, RecentSelfFence(self_fence, until, told=True)]
    persist = context.authority.persist()
    unremoved.serial = persist.serial
    text = attach_output(message("unremoved", tag=unremoved.tag, why=unremoved.why), unremoved.output)
    return [persist, machine.notify(at, Kind.FENCING_MYSELF, Severity.ALARM, text, tag=unremoved.tag)]


def _leave_to_operator(
    machine: HierarchyMachine, unremoved: RemoveFailure, at: Instant, reason: Phrase
) -> list[Effect]:
    """Leave an unremovable resource to the operator instead of self-fencing, and raise an alarm."""
    unremoved.stays, unremoved.retry_at = True, later(at, RETRY_MS)
    text = message(
        "unremoved-stays", tag=unremoved.tag, why=unremoved.why, no_reset=reason, hierarchy=machine.spec.name
    )
    text = attach_output(text, unremoved.output)
    return [machine.notify(at, Kind.NOWHERE_TO_GO, Severity.ALARM, text, tag=unremoved.tag)]
