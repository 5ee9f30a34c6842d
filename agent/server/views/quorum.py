"""Builds the quorum sections of the status report: the arbiter, votes, leases and pending takeovers."""

import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from agent.api.reports import ArbiterView, AuthorityView, VoteView, WaitView
from agent.config.resolve.quorum import describe_voter_change
from agent.config.schema.arbiter import KINDS
from agent.core.authority.contract import AuthorityStatus
from agent.core.authority.election import ARBITER
from agent.core.authority.state import ElectionState
from agent.core.effects import Kind
from agent.core.enums import PeerStanding, Quorum, Reason
from agent.core.ids import FOREVER, NEVER, HierarchyId, Instant, NodeId, later
from agent.core.messages import HierarchyReport, Register
from agent.core.model import Cluster, Hierarchy
from agent.core.node import Node
from agent.core.policy import vote_count
from agent.core.policy.ownership import preconditions
from agent.core.policy.vote_count import (
    VoteCount,
    arbiter_errors,
    costs_quorum,
    count_after_change,
    count_votes,
    quorum_loss,
)
from agent.core.text.phrases import Phrase, message
from agent.server.views.source import ReportSource
from agent.services.account.name_collision import NameCollisionDetector


def arbiter_view(agent: ReportSource, node: Node, detector: NameCollisionDetector) -> ArbiterView | None:
    """Return the arbiter's status, including the start of a current outage, or None if none is configured."""
    parameters = agent.config.arbiter
    if parameters is None:
        return None
    kind = next(kind for kind, type_ in KINDS.items() if isinstance(parameters, type_))
    errors, needed = arbiter_errors(node.state), node.state.cluster.needs_arbiter
    if not node.state.cluster.hierarchies and detector.last_error:  # No vote is requested in this case.
        return ArbiterView(
            kind=kind, trouble=detector.last_error, since_time=detector.failing_since, needed=needed
        )
    if not errors:
        pending = not node.state.cluster.hierarchies and not detector.has_responded
        return ArbiterView(kind=kind, needed=needed, pending=pending)
    error_times = {
        logged.notice.hierarchy: logged.time  # The newest event of each hierarchy wins.
        for logged in agent.notices.all()
        if logged.notice.kind is Kind.ARBITER_TROUBLE and logged.notice.hierarchy in errors
    }
    since_time = min(error_times.values(), default=None)
    return ArbiterView(kind=kind, trouble=next(iter(errors.values())), since_time=since_time, needed=needed)


def authority_view(node: Node, name: HierarchyId, at: Instant) -> AuthorityView | None:
    """Return this node's lease status and the known votes for a hierarchy, or None with quorum "none"."""
    if node.state.cluster.quorum is not Quorum.MAJORITY:
        return None
    authority, margin_ms = node.context.authority, node.state.cluster.margin_ms
    standing, until = authority.status(name, at), later(authority.safe_until(name), -margin_ms)
    left_ms = until - at if standing is AuthorityStatus.HELD and until < FOREVER else None
    return AuthorityView(
        standing=standing.value,
        left_ms=left_ms,
        votes=dict(_votes(node, name, at)),
        may_be_elsewhere=_may_be_elsewhere(node, name, at),
    )


def _may_be_elsewhere(node: Node, name: HierarchyId, at: Instant) -> bool:
    """Return whether an unreachable node could have a majority, for all that this node knows."""
    state, cluster = node.state, node.state.cluster
    reachable = [peer for peer, record in state.peers.items() if record.standing is PeerStanding.ALIVE]
    gone = [peer for peer, record in state.peers.items() if record.standing is PeerStanding.LEFT]
    unseen = set(node.context.machines[name].spec.nodes).difference([state.me], reachable, gone)
    if not unseen:
        return False
    # A peer would report a new owner, but not that it still receives the heartbeats of the current one.
    known = 1 + (0 if node.context.authority.register(name).owner in unseen else len(reachable))
    arbiter = state.quorum.seats[name].arbiter
    # An owner turns to the arbiter only after it has lost this node, so an earlier response proves nothing.
    heard_at = max(path.heard_at for peer in unseen for path in state.peers[peer].paths.values())
    is_current = arbiter.read and arbiter.known_at > heard_at + 2 * cluster.heartbeat.dead_after_ms
    if cluster.arbiter and is_current and not arbiter.trouble:
        known += not vote_count.is_arbiter_bound(node.context, name, state.me, at)
    return cluster.voters - known - len(gone) >= cluster.votes_needed


def is_hold_committed(node: Node, name: HierarchyId) -> bool:
    """Return whether a majority of the voters, or with quorum "none" every node, has stored a stop."""
    return vote_count.is_hold_committed(node.context, name)


def describe_votes(count: VoteCount, me: NodeId, *, is_pinned: bool, is_owner: bool) -> Phrase | None:
    """Return a warning if missing votes have cost the cluster its quorum, or if one more loss would.

    `is_pinned` means that the services on this node run without a lease, and `is_owner`
    that this node runs any.
    """
    if not count.needed or not count.absent or count.spare > 0:
        return None
    if not is_owner and count.has_quorum:
        consequence = message("votes-last")
    elif not is_owner:
        consequence = message("votes-no-start", node=me)
    elif count.has_quorum:
        consequence = message("votes-last-on-owner", node=me)
    elif is_pinned:
        consequence = message("votes-pinned", node=me)
    else:
        consequence = message("votes-must-stop", node=me)
    return message(
        "votes-available",
        count=len(count.present),
        total=count.total,
        missing=count.missing,
        then=consequence,
    )


def takeover_quorum_problem(
    node: Node, name: HierarchyId, standby: NodeId, at: Instant, *, unwritable: Sequence[NodeId] = ()
) -> str:
    """Return the reason why `standby` would have no quorum if the hierarchy's owner failed, or "".

    `unwritable` has the voters whose test write has failed. The core counts those until a real vote fails.
    """
    owner = node.context.authority.register(name).owner
    if owner is None or owner == standby:
        return ""
    others = [voter for voter in unwritable if voter not in {standby, owner}]  # A standby reports itself.
    count = count_votes(node.context, at, without=[owner, *others], hierarchy=name, successor=standby)
    cause = f"; {', '.join(others)} could not store a vote" if others else ""
    return "" if count.has_quorum else count.describe_remainder() + cause


class VoteForecast(NamedTuple):
    """The effect of an operation on the votes."""

    remarks: Sequence[str] = ()
    quorum_loss: str = ""  # The reason why the operation would cost quorum, or "".


def forecast_departure(node: Node, voter: NodeId, at: Instant) -> VoteForecast:
    """Return the effect on the votes if the node `voter` stops."""
    count = count_votes(node.context, at, without=[voter])
    return VoteForecast(_last_vote_remarks(count), quorum_loss(node.context, at, voter))


def forecast_change(node: Node, after: Cluster, at: Instant) -> VoteForecast:
    """Return the effect of the configuration `after` on the votes and on the cluster's fault tolerance."""
    before = node.state.cluster
    if after.quorum is not Quorum.MAJORITY or before.voters_mark == after.voters_mark:
        return VoteForecast()
    count = count_after_change(node.context, at, after)
    remarks = [*describe_voter_change(before, after), *_last_vote_remarks(count)]
    if not costs_quorum(node.context, at, count):
        return VoteForecast(remarks)
    return VoteForecast(
        remarks, f"the cluster would lose quorum with this change: {count.describe_remainder()}"
    )


def _last_vote_remarks(count: VoteCount) -> list[str]:
    if not count.needed or not count.absent or count.spare:
        return []
    return [f"Afterwards, the loss of one more vote would cost quorum: {count.describe_remainder()}."]


def wait_view(
    node: Node, spec: Hierarchy, waiter: NodeId, *, report: HierarchyReport | None, at: Instant
) -> WaitView | None:
    """Return the condition that `waiter` is waiting for before it takes over a hierarchy, or None.

    Fencing errors and the state of a failover confirmation are included only if `waiter` is this node,
    because only the waiting node knows them.
    """
    if report is None or report.waits_for is None:
        return None
    me, reason = node.state.me, report.waits_for.name.lower()
    if report.waits_for in {Reason.UNREACHED, Reason.ARBITER_BOUND}:
        return WaitView(reason="votes", lack=reason)
    if report.waits_for not in {Reason.CONFIRMING, Reason.FENCING}:
        return WaitView(reason=reason, hierarchies=list(report.awaited))
    lost = _awaited_nodes(node, node.context.authority.register(spec.name), spec, waiter)
    if report.waits_for is Reason.FENCING:
        fences = node.state.fences if waiter == me else {}
        lost = list(preconditions.nodes_to_fence(node.context, spec.name)) if waiter == me else lost
        errors = [fence.failed_why for name, fence in fences.items() if name in lost and fence.failed_why]
        return WaitView(reason=reason, lost=lost, why="; ".join(errors))
    question = preconditions.latest_confirmation(node.context, spec.name)
    if waiter != me or question is None:
        return WaitView(reason=reason, lost=lost)
    return WaitView(
        reason=reason,
        lost=lost,
        answered=question.request.answer,
        default=question.default,
        default_time=time.time() + (question.until - at) / 1_000,
    )


def _awaited_nodes(node: Node, register: Register, spec: Hierarchy, waiter: NodeId) -> list[str]:
    """Return the nodes that must be known to be down before `waiter` may start the hierarchy.

    If `waiter` already owns the hierarchy, these are the previous owners that are not yet known to be fenced.
    If another node owns it, the result is that owner. If there is no owner, the result is all of the
    hierarchy's unreachable nodes.
    """
    if register.owner == waiter:
        return list(register.suspects)
    if register.owner is not None:
        return [register.owner]
    return [
        name
        for name in spec.nodes
        if name != waiter and node.context.peer_status(name) in preconditions.SILENT
    ]


def _votes(node: Node, name: HierarchyId, at: Instant) -> Iterator[tuple[str, VoteView]]:
    """Yield each voter's name and its most recent known vote for a hierarchy."""
    election = node.state.quorum.seats[name]
    if (vote_state := node.context.authority.vote_state(name)) is not None and vote_state.vote is not None:
        yield node.state.me, VoteView(candidate=vote_state.vote.candidate, term=vote_state.vote.term)
    for peer in node.state.peers:
        report = node.context.peer_report(peer, name)
        vote = report.stance.vote if report is not None and report.stance is not None else None
        if vote is not None:
            left_ms = _grant_remaining_ms(election, peer, at)
            yield peer, VoteView(candidate=vote.candidate, term=vote.term, left_ms=left_ms)
    if (record := election.arbiter.record) is not None:
        left_ms = _grant_remaining_ms(election, ARBITER, at)
        yield ARBITER, VoteView(candidate=record.candidate, term=record.term, left_ms=left_ms)


def _grant_remaining_ms(election: ElectionState, voter: NodeId, at: Instant) -> int | None:
    until = election.claim.lease.until.get(voter, NEVER) if election.claim is not None else NEVER
    return until - at if until > at else None
