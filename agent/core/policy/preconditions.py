"""Preconditions for taking over a hierarchy: the isolation check, operator confirmation and fencing.

Before it campaigns, a node verifies that it is not isolated itself (`isolation_check`) and that the operator
does not object (`confirm_failover`). Before it starts any resource, it fences the lost owner (`fencing`).

Invariants:
- If fencing is required, nothing starts until there is evidence that the lost owner is fenced, or an operator
  confirms that it is off. The evidence is valid until that node is seen again.
- With `quorum = "none"`, fencing precedes taking ownership. With `quorum = "majority"`, it follows the
  election, so a node that cannot obtain a majority fences no other node.
- A node that was isolated takes over nothing for another `dead_after`, because external addresses may respond
  before the heartbeats of a live owner resume.
- A takeover that an operator requested skips the isolation check and the confirmation.
"""

from __future__ import annotations

from typing import NamedTuple

from agent.core.authority.registers import cleared
from agent.core.blocker import Blocker
from agent.core.context import NodeContext
from agent.core.effects import Effect, Fence, Kind, ProbeOutside, Severity, notify
from agent.core.enums import Fencing, PeerStanding, Quorum, Reason
from agent.core.events import FencingEnded, OutsideProbed
from agent.core.ids import FOREVER, HierarchyId, Instant, NodeId, later
from agent.core.phrases import Phrase, say
from agent.core.policy import adoption, maintenance
from agent.core.policy.placement import why_it_stands
from agent.core.state import Confirming, FenceLife, Goal

# A node in these states may still be running resources.
SILENT = (PeerStanding.LOST, PeerStanding.NEVER_HEARD)
UNASKED = (Reason.OWNER_LOST, Reason.LAST_OWNER, Reason.FIRST_START, Reason.RELEASED)
PROBE_LIMIT_MS = 10_000  # An isolation probe without a result after this time is repeated.
FENCE_AGAIN_MS = 10_000


class OpenConfirmation(NamedTuple):
    """A request to the operator to confirm a failover from a lost owner (`confirm_failover`)."""

    asked: Confirming
    default: bool  # The decision that applies if the operator has not responded by `until`.
    until: Instant


def why_not(parts: NodeContext, name: HierarchyId, reason: Reason, at: Instant) -> Blocker | None:
    """Return the first unmet precondition of a takeover for the given reason, or None if all are met."""
    cluster, spec = parts.state.cluster, parts.machines[name].spec
    if reason in UNASKED and maintenance.of_hierarchy(parts.state, name) is not None:
        return Blocker(Reason.MAINTENANCE)
    if cluster.isolation_check and reason in UNASKED and not _reaches_outside(parts, at):
        return Blocker(Reason.ISOLATED)
    if spec.confirm is not None and reason is Reason.OWNER_LOST and not _is_confirmed(parts, name):
        return Blocker(Reason.CONFIRMING, until=_confirmed_by(parts, name))
    if not all(_is_harmless(parts, name, node) for node in _to_fence_first(parts, name)):
        return Blocker(Reason.FENCING)
    return None


def work_on(parts: NodeContext, name: HierarchyId, reason: Reason, at: Instant) -> list[Effect]:
    """Start the action that can clear a blocker: probe for isolation, ask the operator, or fence."""
    match reason:
        case Reason.ISOLATED:
            return _probe_outside(parts, at)
        case Reason.CONFIRMING:
            return _ask_operator(parts, name, at)
        case Reason.FENCING:
            return _fence(parts, name, _to_fence_first(parts, name), at)
        case _:
            return []


def clear_suspects(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Fence the register's suspects, the former owners that may still run the hierarchy, as the new owner.

    Remove a suspect from the register once it is fenced, confirmed off or seen again, or if no fencing
    applies.
    """
    fencing, authority, effects = parts.state.cluster.fencing, parts.authority, list[Effect]()
    must_fence = fencing is not Fencing.NONE and parts.state.cluster.quorum is Quorum.MAJORITY
    for node in authority.register(name).suspects:
        if not must_fence or _is_harmless(parts, name, node):
            effects += authority.amend(cleared(authority.register(name), node))
        else:
            effects += _fence(parts, name, (node,), at)
    return effects


def lacks_evidence(parts: NodeContext, name: HierarchyId) -> bool:
    """Return whether the owner must wait for a former owner to be fenced before it starts any resource."""
    return parts.state.cluster.fencing is Fencing.REQUIRED and bool(parts.authority.register(name).suspects)


def keeps_running(parts: NodeContext, name: HierarchyId) -> bool:
    """Return whether the hierarchy runs on this node although a required fencing operation is outstanding.

    A move or a restart would then stop the hierarchy and be unable to start it again.
    """
    if not lacks_evidence(parts, name) or not to_be_fenced(parts, name):
        return False
    machine = parts.machines[name]
    was_found = machine.life.goal is Goal.PROBE and machine.some_active
    return machine.life.goal is Goal.UP or was_found or adoption.needs_no_start(machine)


def pass_time(parts: NodeContext, at: Instant) -> list[Effect]:
    """Keep probing the external addresses while this node is isolated, even with nothing to take over."""
    should_probe = parts.state.outside.cut_off and parts.state.cluster.isolation_check
    return _probe_outside(parts, at) if should_probe else []


def outside_probed(parts: NodeContext, event: OutsideProbed) -> list[Effect]:
    """Record the result of an isolation probe, and emit a notice if the node became or ceased to be isolated.

    The node is isolated if fewer than half of the addresses responded.
    """
    outside = parts.state.outside
    outside.asked_at, outside.answered_at = None, event.at
    outside.was_cut_off, outside.cut_off = outside.cut_off, 2 * event.reached < event.asked
    if outside.was_cut_off is outside.cut_off:
        return []
    counts = say("addresses-reached", reached=event.reached, asked=event.asked)
    if outside.cut_off:
        return [notify(event.at, Kind.ISOLATED, Severity.ALARM, say("isolated", counts=counts))]
    return [notify(event.at, Kind.ISOLATED, Severity.INFO, say("not-isolated", counts=counts))]


def fencing_ended(parts: NodeContext, event: FencingEnded) -> list[Effect]:
    """Record the evidence of a successful fencing operation, or the error and retry time of a failed one."""
    fence = parts.state.fences.setdefault(event.node, FenceLife())
    fence.under_way = False
    if event.fenced:
        fence.evidence, fence.failed_why = event.text, ""
        return [notify(event.at, Kind.PEER_FENCED, Severity.WARNING, event.text, peer=event.node)]
    fence.retry_at, previous_error = later(event.at, FENCE_AGAIN_MS), fence.failed_why
    fence.failed_why = event.text
    if previous_error == event.text:
        return []
    text = say("fencing-failed", why=event.text, seconds=FENCE_AGAIN_MS // 1_000)
    return [notify(event.at, Kind.FENCING_FAILED, Severity.ALARM, text, peer=event.node)]


def may_still_run(parts: NodeContext, name: HierarchyId) -> NodeId | None:
    """Return the owner if it is a peer that is neither considered lost nor confirmed off, and otherwise None.

    Such an owner may still be running the hierarchy even if it is unreachable. In that case only an
    operator's confirmation that the owner is off permits a takeover.
    """
    register, candidacy = parts.authority.register(name), parts.machines[name].life.candidacy
    owner = register.owner
    if owner is None or owner == parts.state.me or owner in candidacy.vouched_off:
        return None
    blocker = why_it_stands(register, parts.standing_of(owner), parts.grace_until(name))
    return owner if blocker is not None else None


def heard(parts: NodeContext, peer: NodeId) -> None:
    """Discard the fencing evidence and the operator's confirmations for a peer that is alive after all."""
    for machine in parts.machines.values():
        candidacy = machine.life.candidacy
        if peer in candidacy.vouched_off:
            candidacy.vouched_off = tuple(node for node in candidacy.vouched_off if node != peer)
            parts.deadlines.unsettle()
    if (fence := parts.state.fences.get(peer)) is not None and not fence.under_way:
        del parts.state.fences[peer]
        parts.deadlines.unsettle()


def confirmed(parts: NodeContext, name: HierarchyId, at: Instant, *, take: bool, by: Phrase) -> list[Effect]:
    """Record the decision on this node's failover confirmation request, and emit a notice."""
    request = parts.machines[name].life.candidacy.confirming
    assert request is not None, name
    request.answer = take
    text = say("answer-take", by=by) if take else say("answer-leave", by=by)
    return [notify(at, Kind.CONFIRMATION, Severity.INFO, text, hierarchy=name)]


def to_be_fenced(parts: NodeContext, name: HierarchyId) -> tuple[NodeId, ...]:
    """Return the nodes that must still be fenced before this node takes over or starts the hierarchy."""
    register = parts.authority.register(name)
    nodes = register.suspects if register.owner == parts.state.me else _to_fence_first(parts, name)
    return tuple(node for node in nodes if not _is_harmless(parts, name, node))


def question(parts: NodeContext, name: HierarchyId) -> OpenConfirmation | None:
    """Return this node's latest failover confirmation request for the hierarchy, decided or not, or None."""
    rule, request = parts.machines[name].spec.confirm, parts.machines[name].life.candidacy.confirming
    if rule is None or request is None:
        return None
    return OpenConfirmation(request, rule.default, until=later(request.since, rule.within_ms))


def answer_in_time(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Apply the configured default if the operator has not responded to a failover confirmation in time."""
    confirmation = question(parts, name)
    if (
        confirmation is None
        or confirmation.asked.answer is not None
        or not parts.deadlines.passed(confirmation.until, at)
    ):
        return []
    return confirmed(parts, name, at, take=confirmation.default, by=say("nobody-answered"))


def _confirmed_by(parts: NodeContext, name: HierarchyId) -> Instant:
    """Return when the failover proceeds without the operator's response, or FOREVER if it does not."""
    confirmation = question(parts, name)
    return (
        confirmation.until
        if confirmation is not None and confirmation.default and confirmation.asked.answer is None
        else FOREVER
    )


def _is_confirmed(parts: NodeContext, name: HierarchyId) -> bool:
    request, owner = parts.machines[name].life.candidacy.confirming, parts.authority.register(name).owner
    return request is not None and request.owner == owner and request.answer is True


def _ask_operator(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Raise an alarm that asks the operator to confirm the failover, once for each lost owner."""
    candidacy, rule = parts.machines[name].life.candidacy, parts.machines[name].spec.confirm
    owner = parts.authority.register(name).owner
    assert owner is not None, name
    assert rule is not None, name
    if candidacy.confirming is not None and candidacy.confirming.owner == owner:
        return []
    candidacy.confirming = Confirming(owner=owner, since=at)
    default, seconds = (
        say("default-take") if rule.default else say("default-leave"),
        f"{rule.within_ms / 1_000:g}",
    )
    text = say("question", owner=owner, node=parts.state.me, hierarchy=name, default=default, seconds=seconds)
    return [notify(at, Kind.CONFIRMATION, Severity.ALARM, text, hierarchy=name)]


def _reaches_outside(parts: NodeContext, at: Instant) -> bool:
    """Return whether a recent isolation probe succeeded, and the probe before it did not fail.

    An outdated result counts as a failure, so each campaign needs a fresh probe.
    """
    outside = parts.state.outside
    return _knows_outside(parts, at) and not outside.cut_off and not outside.was_cut_off


def _knows_outside(parts: NodeContext, at: Instant) -> bool:
    answered_at, max_age_ms = parts.state.outside.answered_at, parts.state.cluster.heartbeat.dead_after_ms
    return answered_at is not None and not parts.deadlines.passed(later(answered_at, max_age_ms), at)


def _probe_outside(parts: NodeContext, at: Instant) -> list[Effect]:
    outside = parts.state.outside
    is_pending = outside.asked_at is not None and not parts.deadlines.passed(
        later(outside.asked_at, PROBE_LIMIT_MS), at
    )
    if is_pending or _knows_outside(parts, at):
        return []
    outside.asked_at = at
    return [ProbeOutside()]


def _to_fence_first(parts: NodeContext, name: HierarchyId) -> tuple[NodeId, ...]:
    """Return the nodes to fence before taking ownership with `quorum = "none"` and required fencing.

    The result is the owner, or every node of the hierarchy if there is no owner. It is empty in other modes.
    """
    cluster, owner = parts.state.cluster, parts.authority.register(name).owner
    if cluster.quorum is not Quorum.NONE or cluster.fencing is not Fencing.REQUIRED:
        return ()
    return parts.machines[name].spec.nodes if owner is None else (owner,)


def _is_harmless(parts: NodeContext, name: HierarchyId, node: NodeId) -> bool:
    """Return whether `node` needs no fencing: it is alive, stopped cleanly, fenced, or confirmed off."""
    if node in parts.machines[name].life.candidacy.vouched_off or parts.standing_of(node) not in SILENT:
        return True
    fence = parts.state.fences.get(node)
    return fence is not None and bool(fence.evidence)


def _fence(parts: NodeContext, name: HierarchyId, nodes: tuple[NodeId, ...], at: Instant) -> list[Effect]:
    """Start fencing each node that needs it, unless an attempt is in progress or has failed recently."""
    effects = list[Effect]()
    for node in nodes:
        if _is_harmless(parts, name, node):
            continue
        fence = parts.state.fences.setdefault(node, FenceLife())
        if not fence.under_way and parts.deadlines.passed(fence.retry_at, at):
            fence.under_way = True
            text = say("fencing", node=node)
            effects += [
                Fence(node),
                notify(at, Kind.FENCING_PEER, Severity.WARNING, text, hierarchy=name, peer=node),
            ]
    return effects
