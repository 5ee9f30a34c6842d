"""Preconditions for taking over a hierarchy: the isolation check, operator confirmation and fencing.

Before it campaigns, a node verifies that it is not isolated itself (`isolation_check`) and that the operator
does not object (`confirm_failover`). Before it starts any resource, it fences the lost owner (`fencing`).

Invariants:
- If fencing is required, nothing starts until there is evidence that the lost owner is fenced, or an operator
  confirms that it is off. The evidence is valid until that node is seen again. `resources.machine` enforces
  this for each action, because an adopted hierarchy has passed no precondition.
- With `quorum = "none"`, fencing precedes taking ownership. With `quorum = "majority"`, it follows the
  election, so a node that cannot obtain a majority fences no other node.
- A node that was isolated takes over nothing for another `dead_after`, because external addresses may respond
  before the heartbeats of a live owner resume.
- A takeover that an operator requested skips the isolation check and the confirmation.
"""

from typing import NamedTuple

from agent.core.authority.registers import without_suspect
from agent.core.blocker import Blocker
from agent.core.context import NodeContext
from agent.core.effects import Effect, Fence, Kind, ProbeOutside, Severity, notify
from agent.core.enums import Fencing, PeerStanding, Quorum, Reason
from agent.core.events import FencingEnded, OutsideProbed
from agent.core.ids import FOREVER, HierarchyId, Instant, NodeId, later
from agent.core.policy import adoption
from agent.core.policy.ownership.placement import owner_blocker
from agent.core.policy.planned import maintenance
from agent.core.state import Goal, PeerFenceState, PendingConfirmation
from agent.core.text.output import attach_output
from agent.core.text.phrases import Phrase, message

# A node in these states may still be running resources.
SILENT = (PeerStanding.LOST, PeerStanding.NEVER_HEARD)
AUTOMATIC_REASONS = (Reason.OWNER_LOST, Reason.LAST_OWNER, Reason.FIRST_START, Reason.RELEASED)
PROBE_TIMEOUT_MS = 10_000  # An isolation probe without a result after this time is repeated.
FENCE_RETRY_MS = 10_000


class FailoverConfirmation(NamedTuple):
    """A request to the operator to confirm a failover from a lost owner (`confirm_failover`)."""

    request: PendingConfirmation
    default: bool  # The decision that applies if the operator has not responded by `until`.
    until: Instant


def takeover_blocker(context: NodeContext, name: HierarchyId, reason: Reason, at: Instant) -> Blocker | None:
    """Return the first unmet precondition of a takeover for the given reason, or None if all are met."""
    cluster, spec = context.state.cluster, context.machines[name].spec
    if reason in AUTOMATIC_REASONS and maintenance.hierarchy_record(context.state, name) is not None:
        return Blocker(Reason.MAINTENANCE)
    if cluster.isolation_check and reason in AUTOMATIC_REASONS and not _passes_isolation_check(context, at):
        return Blocker(Reason.ISOLATED)
    if spec.confirm is not None and reason is Reason.OWNER_LOST and not _is_confirmed(context, name):
        return Blocker(Reason.CONFIRMING, until=_auto_confirm_at(context, name))
    if not all(_needs_no_fencing(context, name, node) for node in _to_fence_first(context, name)):
        return Blocker(Reason.FENCING)
    return None


def resolve_blocker(context: NodeContext, name: HierarchyId, reason: Reason, at: Instant) -> list[Effect]:
    """Start the action that can clear a blocker: probe for isolation, ask the operator, or fence."""
    match reason:
        case Reason.ISOLATED:
            return _probe_isolation(context, at)
        case Reason.CONFIRMING:
            return _request_confirmation(context, name, at)
        case Reason.FENCING:
            return _fence(context, name, _to_fence_first(context, name), at)
        case _:
            return []


def clear_suspects(context: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Fence the register's suspects, the former owners that may still run the hierarchy, as the new owner.

    Remove a suspect from the register once it is fenced, confirmed off or seen again, or if no fencing
    applies.
    """
    fencing, authority, effects = context.state.cluster.fencing, context.authority, list[Effect]()
    must_fence = fencing is not Fencing.NONE and context.state.cluster.quorum is Quorum.MAJORITY
    for node in authority.register(name).suspects:
        if not must_fence or _needs_no_fencing(context, name, node):
            effects += authority.update_register(without_suspect(authority.register(name), node))
        else:
            effects += _fence(context, name, (node,), at)
    return effects


def track_unfenced_service(context: NodeContext, name: HierarchyId) -> list[Effect]:
    """Persist whether this owner serves beside a suspect, as it may while fencing is not required.

    A passing check does not prove that to a restarted agent, because the suspect's instance may answer it.
    """
    hierarchy = context.machines[name].state
    is_permitted = context.state.cluster.fencing is not Fencing.REQUIRED and hierarchy.goal is Goal.UP
    has_suspects = bool(context.authority.register(name).suspects)
    served = has_suspects and (is_permitted or hierarchy.past.served_unfenced)
    if served == hierarchy.past.served_unfenced:
        return []
    hierarchy.past.served_unfenced = served
    return [context.authority.persist()]


def runs_without_fencing(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether the hierarchy runs on this node although a required fencing operation is outstanding.

    A move or a restart would then stop the hierarchy and be unable to start it again.
    """
    has_suspects = bool(context.authority.register(name).suspects)
    if context.state.cluster.fencing is not Fencing.REQUIRED or not (
        has_suspects and nodes_to_fence(context, name)
    ):
        return False
    machine = context.machines[name]
    was_found = machine.state.goal is Goal.PROBE and machine.some_active
    return machine.state.goal is Goal.UP or was_found or adoption.needs_no_start(machine)


def tick(context: NodeContext, at: Instant) -> list[Effect]:
    """Keep probing the external addresses while this node is isolated, even with nothing to take over."""
    should_probe = context.state.outside.cut_off and context.state.cluster.isolation_check
    return _probe_isolation(context, at) if should_probe else []


def handle_isolation_probe(context: NodeContext, event: OutsideProbed) -> list[Effect]:
    """Record the result of an isolation probe, and emit a notice if the node became or ceased to be isolated.

    The node is isolated if fewer than half of the addresses responded.
    """
    outside = context.state.outside
    outside.asked_at, outside.answered_at = None, event.at
    outside.was_cut_off, outside.cut_off = outside.cut_off, 2 * event.reached < event.asked
    if outside.was_cut_off is outside.cut_off:
        return []
    counts = message("addresses-reached", reached=event.reached, asked=event.asked)
    if outside.cut_off:
        return [notify(event.at, Kind.ISOLATED, Severity.ALARM, message("isolated", counts=counts))]
    return [notify(event.at, Kind.ISOLATED, Severity.INFO, message("not-isolated", counts=counts))]


def handle_fencing_result(context: NodeContext, event: FencingEnded) -> list[Effect]:
    """Record the evidence of a successful fencing operation, or the error and retry time of a failed one."""
    fence = context.state.fences.setdefault(event.node, PeerFenceState())
    fence.under_way = False
    if event.fenced:
        fence.evidence, fence.failed_why = event.text, ""
        return [notify(event.at, Kind.PEER_FENCED, Severity.WARNING, event.text, peer=event.node)]
    fence.retry_at, previous_error = later(event.at, FENCE_RETRY_MS), fence.failed_why
    fence.failed_why = event.text
    if previous_error == event.text:
        return []
    text = message("fencing-failed", why=event.text, seconds=FENCE_RETRY_MS // 1_000)
    text = attach_output(text, event.output)
    return [notify(event.at, Kind.FENCING_FAILED, Severity.ALARM, text, peer=event.node)]


def possibly_running_owner(context: NodeContext, name: HierarchyId) -> NodeId | None:
    """Return the owner if it is a peer that is neither considered lost nor confirmed off, and otherwise None.

    Such an owner may still be running the hierarchy even if it is unreachable. In that case only an
    operator's confirmation that the owner is off permits a takeover.
    """
    register, candidacy = context.authority.register(name), context.machines[name].state.candidacy
    owner = register.owner
    if owner is None or owner == context.state.me or owner in candidacy.vouched_off:
        return None
    blocker = owner_blocker(register, context.peer_status(owner), context.grace_until(name))
    return owner if blocker is not None else None


def handle_peer_alive(context: NodeContext, peer: NodeId) -> None:
    """Discard the fencing evidence and the operator's confirmations for a peer that is alive after all."""
    for machine in context.machines.values():
        candidacy = machine.state.candidacy
        if peer in candidacy.vouched_off:
            candidacy.vouched_off = tuple(node for node in candidacy.vouched_off if node != peer)
            context.deadlines.mark_dirty()
    if (fence := context.state.fences.get(peer)) is not None and not fence.under_way:
        del context.state.fences[peer]
        context.deadlines.mark_dirty()


def record_confirmation(
    context: NodeContext, name: HierarchyId, at: Instant, *, take: bool, by: Phrase
) -> list[Effect]:
    """Record the decision on this node's failover confirmation request, and emit a notice."""
    request = context.machines[name].state.candidacy.confirming
    assert request is not None, name
    request.answer = take
    text = message("answer-take", by=by) if take else message("answer-leave", by=by)
    return [notify(at, Kind.CONFIRMATION, Severity.INFO, text, hierarchy=name)]


def nodes_to_fence(context: NodeContext, name: HierarchyId) -> tuple[NodeId, ...]:
    """Return the nodes that must still be fenced before this node takes over or starts the hierarchy."""
    register = context.authority.register(name)
    nodes = register.suspects if register.owner == context.state.me else _to_fence_first(context, name)
    return tuple(node for node in nodes if not _needs_no_fencing(context, name, node))


def latest_confirmation(context: NodeContext, name: HierarchyId) -> FailoverConfirmation | None:
    """Return this node's latest failover confirmation request for the hierarchy, decided or not, or None."""
    rule, request = context.machines[name].spec.confirm, context.machines[name].state.candidacy.confirming
    if rule is None or request is None:
        return None
    return FailoverConfirmation(request, rule.default, until=later(request.since, rule.within_ms))


def apply_confirmation_timeout(context: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Apply the configured default if the operator has not responded to a failover confirmation in time."""
    confirmation = latest_confirmation(context, name)
    if (
        confirmation is None
        or confirmation.request.answer is not None
        or not context.deadlines.passed(confirmation.until, at)
    ):
        return []
    return record_confirmation(context, name, at, take=confirmation.default, by=message("nobody-answered"))


def _auto_confirm_at(context: NodeContext, name: HierarchyId) -> Instant:
    """Return when the failover proceeds without the operator's response, or FOREVER if it does not."""
    confirmation = latest_confirmation(context, name)
    return (
        confirmation.until
        if confirmation is not None and confirmation.default and confirmation.request.answer is None
        else FOREVER
    )


def _is_confirmed(context: NodeContext, name: HierarchyId) -> bool:
    request, owner = context.machines[name].state.candidacy.confirming, context.authority.register(name).owner
    return request is not None and request.owner == owner and request.answer is True


def _request_confirmation(context: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Raise an alarm that asks the operator to confirm the failover, once for each lost owner."""
    candidacy, rule = context.machines[name].state.candidacy, context.machines[name].spec.confirm
    owner = context.authority.register(name).owner
    assert owner is not None, name
    assert rule is not None, name
    if candidacy.confirming is not None and candidacy.confirming.owner == owner:
        return []
    candidacy.confirming = PendingConfirmation(owner=owner, since=at)
    default, seconds = (
        message("default-take") if rule.default else message("default-leave"),
        f"{rule.within_ms / 1_000:g}",
    )
    text = message(
        "question", owner=owner, node=context.state.me, hierarchy=name, default=default, seconds=seconds
    )
    return [notify(at, Kind.CONFIRMATION, Severity.ALARM, text, hierarchy=name)]


def _passes_isolation_check(context: NodeContext, at: Instant) -> bool:
    """Return whether a recent isolation probe succeeded, and the probe before it did not fail.

    An outdated result counts as a failure, so each campaign needs a fresh probe.
    """
    outside = context.state.outside
    return _has_fresh_probe(context, at) and not outside.cut_off and not outside.was_cut_off


def _has_fresh_probe(context: NodeContext, at: Instant) -> bool:
    answered_at, max_age_ms = context.state.outside.answered_at, context.state.cluster.heartbeat.dead_after_ms
    return answered_at is not None and not context.deadlines.passed(later(answered_at, max_age_ms), at)


def _probe_isolation(context: NodeContext, at: Instant) -> list[Effect]:
    outside = context.state.outside
    is_pending = outside.asked_at is not None and not context.deadlines.passed(
        later(outside.asked_at, PROBE_TIMEOUT_MS), at
    )
    if is_pending or _has_fresh_probe(context, at):
        return []
    outside.asked_at = at
    return [ProbeOutside()]


def _to_fence_first(context: NodeContext, name: HierarchyId) -> tuple[NodeId, ...]:
    """Return the nodes to fence before taking ownership with `quorum = "none"` and required fencing.

    The result is the owner, or every node of the hierarchy if there is no owner. It is empty in other modes.
    """
    cluster, owner = context.state.cluster, context.authority.register(name).owner
    if cluster.quorum is not Quorum.NONE or cluster.fencing is not Fencing.REQUIRED:
        return ()
    return context.machines[name].spec.nodes if owner is None else (owner,)


def _needs_no_fencing(context: NodeContext, name: HierarchyId, node: NodeId) -> bool:
    """Return whether `node` needs no fencing: it is alive, stopped cleanly, fenced, or confirmed off."""
    if node in context.machines[name].state.candidacy.vouched_off or context.peer_status(node) not in SILENT:
        return True
    fence = context.state.fences.get(node)
    return fence is not None and bool(fence.evidence)


def _fence(context: NodeContext, name: HierarchyId, nodes: tuple[NodeId, ...], at: Instant) -> list[Effect]:
    """Start fencing each node that needs it, unless an attempt is in progress or has failed recently."""
    effects = list[Effect]()
    for node in nodes:
        if _needs_no_fencing(context, name, node):
            continue
        fence = context.state.fences.setdefault(node, PeerFenceState())
        if not fence.under_way and context.deadlines.passed(fence.retry_at, at):
            fence.under_way = True
            text = message("fencing", node=node)
            effects += [
                Fence(node),
                notify(at, Kind.FENCING_PEER, Severity.WARNING, text, hierarchy=name, peer=node),
            ]
    return effects
