"""What stands between this node and a hierarchy whose owner is lost.

Before it campaigns: it isn't cut off itself (`isolation_check`), and an operator doesn't object
(`confirm_failover`). Before it starts anything: the lost owner is fenced (`fencing`). Keeps:
- with `fencing = required` nothing starts before there is evidence that the lost owner is harmless, or an
  operator's word for it; evidence holds until that node is heard again;
- in mode `none` that comes before ownership is taken, in mode `majority` after it was won: a node that
  can't get a majority fences nobody;
- a node that was cut off takes nothing over for `dead_after` more: the outside may answer before an owner
  that lives is heard again;
- what an operator asks for needs no outside and no confirmation.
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

SILENT = (PeerStanding.LOST, PeerStanding.NEVER_HEARD)  # it may run something all the same
UNASKED = (Reason.OWNER_LOST, Reason.LAST_OWNER, Reason.FIRST_START, Reason.RELEASED)
PROBE_LIMIT_MS = 10_000  # an answer that hasn't come by then is asked for again
FENCE_AGAIN_MS = 10_000


class OpenConfirmation(NamedTuple):
    """What an operator is asked about a lost owner (`confirm_failover`)."""

    asked: Confirming
    default: bool  # the answer if nobody gives one until …
    until: Instant


def why_not(parts: NodeContext, name: HierarchyId, reason: Reason, at: Instant) -> Blocker | None:
    """What is in the way of a takeover for that reason."""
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
    """Do what ends a wait for that reason, as far as it is this node's to do."""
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
    """An owner fences the lost ones that it took over from; evidence goes into the register."""
    rule, authority, effects = parts.state.cluster.fencing, parts.authority, list[Effect]()
    is_shot = rule is not Fencing.NONE and parts.state.cluster.quorum is Quorum.MAJORITY
    for node in authority.register(name).suspects:
        if not is_shot or _is_harmless(parts, name, node):
            effects += authority.amend(cleared(authority.register(name), node))
        else:
            effects += _fence(parts, name, (node,), at)
    return effects


def lacks_evidence(parts: NodeContext, name: HierarchyId) -> bool:
    """Must an owner wait for a fence before it starts what it took?"""
    return parts.state.cluster.fencing is Fencing.REQUIRED and bool(parts.authority.register(name).suspects)


def keeps_running(parts: NodeContext, name: HierarchyId) -> bool:
    """Does it run here without that fence? Then a move or a restart would only stop it."""
    if not lacks_evidence(parts, name) or not to_be_fenced(parts, name):
        return False
    machine = parts.machines[name]
    was_found = machine.life.goal is Goal.PROBE and machine.some_active
    return machine.life.goal is Goal.UP or was_found or adoption.needs_no_start(machine)


def pass_time(parts: NodeContext, at: Instant) -> list[Effect]:
    """A node that is cut off asks until it isn't, also when it has nothing to take over any more."""
    asks = parts.state.outside.cut_off and parts.state.cluster.isolation_check
    return _probe_outside(parts, at) if asks else []


def outside_probed(parts: NodeContext, event: OutsideProbed) -> list[Effect]:
    """How much of the outside was reached."""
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
    """A fence's evidence, or why there is none."""
    life = parts.state.fences.setdefault(event.node, FenceLife())
    life.under_way = False
    if event.fenced:
        life.evidence, life.failed_why = event.text, ""
        return [notify(event.at, Kind.PEER_FENCED, Severity.WARNING, event.text, peer=event.node)]
    life.retry_at, known = later(event.at, FENCE_AGAIN_MS), life.failed_why
    life.failed_why = event.text
    if known == event.text:
        return []
    text = say("fencing-failed", why=event.text, seconds=FENCE_AGAIN_MS // 1_000)
    return [notify(event.at, Kind.FENCING_FAILED, Severity.ALARM, text, peer=event.node)]


def may_still_run(parts: NodeContext, name: HierarchyId) -> NodeId | None:
    """The owner, if it isn't heard and may run it all the same: only an operator's word for it ends that."""
    register, candidacy = parts.authority.register(name), parts.machines[name].life.candidacy
    owner = register.owner
    if owner is None or owner == parts.state.me or owner in candidacy.vouched_off:
        return None
    stands = why_it_stands(register, parts.standing_of(owner), parts.grace_until(name))
    return owner if stands is not None else None


def heard(parts: NodeContext, peer: NodeId) -> None:
    """It lives: whatever was known of its death is over."""
    for machine in parts.machines.values():
        candidacy = machine.life.candidacy
        if peer in candidacy.vouched_off:
            candidacy.vouched_off = tuple(each for each in candidacy.vouched_off if each != peer)
            parts.deadlines.unsettle()
    if (life := parts.state.fences.get(peer)) is not None and not life.under_way:
        del parts.state.fences[peer]
        parts.deadlines.unsettle()


def confirmed(parts: NodeContext, name: HierarchyId, at: Instant, *, take: bool, by: Phrase) -> list[Effect]:
    """The answer to a question that this node asked."""
    asked = parts.machines[name].life.candidacy.confirming
    assert asked is not None, name
    asked.answer = take
    text = say("answer-take", by=by) if take else say("answer-leave", by=by)
    return [notify(at, Kind.CONFIRMATION, Severity.INFO, text, hierarchy=name)]


def to_be_fenced(parts: NodeContext, name: HierarchyId) -> tuple[NodeId, ...]:
    """Whose end this node waits for, before it takes a hierarchy or before it starts what it took."""
    register = parts.authority.register(name)
    asked = register.suspects if register.owner == parts.state.me else _to_fence_first(parts, name)
    return tuple(node for node in asked if not _is_harmless(parts, name, node))


def question(parts: NodeContext, name: HierarchyId) -> OpenConfirmation | None:
    """What this node asked last, answered or not."""
    rule, asked = parts.machines[name].spec.confirm, parts.machines[name].life.candidacy.confirming
    if rule is None or asked is None:
        return None
    return OpenConfirmation(asked, rule.default, until=later(asked.since, rule.within_ms))


def answer_in_time(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """An operator's silence is an answer, too."""
    known = question(parts, name)
    if known is None or known.asked.answer is not None or not parts.deadlines.passed(known.until, at):
        return []
    return confirmed(parts, name, at, take=known.default, by=say("nobody-answered"))


def _confirmed_by(parts: NodeContext, name: HierarchyId) -> Instant:
    """When it is taken over if nobody answers; FOREVER: it isn't."""
    known = question(parts, name)
    return known.until if known is not None and known.default and known.asked.answer is None else FOREVER


def _is_confirmed(parts: NodeContext, name: HierarchyId) -> bool:
    asked, owner = parts.machines[name].life.candidacy.confirming, parts.authority.register(name).owner
    return asked is not None and asked.owner == owner and asked.answer is True


def _ask_operator(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Once for each lost owner."""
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
    """Not while that isn't known: the question is asked anew for each campaign."""
    outside = parts.state.outside
    return _knows_outside(parts, at) and not outside.cut_off and not outside.was_cut_off


def _knows_outside(parts: NodeContext, at: Instant) -> bool:
    answered_at, good_for_ms = parts.state.outside.answered_at, parts.state.cluster.heartbeat.dead_after_ms
    return answered_at is not None and not parts.deadlines.passed(later(answered_at, good_for_ms), at)


def _probe_outside(parts: NodeContext, at: Instant) -> list[Effect]:
    outside = parts.state.outside
    is_asked = outside.asked_at is not None and not parts.deadlines.passed(
        later(outside.asked_at, PROBE_LIMIT_MS), at
    )
    if is_asked or _knows_outside(parts, at):
        return []
    outside.asked_at = at
    return [ProbeOutside()]


def _to_fence_first(parts: NodeContext, name: HierarchyId) -> tuple[NodeId, ...]:
    """Who must be harmless before a takeover where nobody votes: the owner, or all who may run it."""
    cluster, owner = parts.state.cluster, parts.authority.register(name).owner
    if cluster.quorum is not Quorum.NONE or cluster.fencing is not Fencing.REQUIRED:
        return ()
    return parts.machines[name].spec.nodes if owner is None else (owner,)


def _is_harmless(parts: NodeContext, name: HierarchyId, node: NodeId) -> bool:
    """Is it heard, or is there evidence, or an operator's word, that it runs nothing?"""
    if node in parts.machines[name].life.candidacy.vouched_off or parts.standing_of(node) not in SILENT:
        return True
    fence = parts.state.fences.get(node)
    return fence is not None and bool(fence.evidence)


def _fence(parts: NodeContext, name: HierarchyId, nodes: tuple[NodeId, ...], at: Instant) -> list[Effect]:
    """Those that aren't harmless, if none is under way, nor one has just failed."""
    effects = list[Effect]()
    for node in nodes:
        if _is_harmless(parts, name, node):
            continue
        life = parts.state.fences.setdefault(node, FenceLife())
        if not life.under_way and parts.deadlines.passed(life.retry_at, at):
            life.under_way = True
            text = say("fencing", node=node)
            effects += [
                Fence(node),
                notify(at, Kind.FENCING_PEER, Severity.WARNING, text, hierarchy=name, peer=node),
            ]
    return effects
