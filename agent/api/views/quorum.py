"""Builds the quorum sections of the status report: the arbiter, votes, leases and pending takeovers."""

from __future__ import annotations

import time
from collections.abc import Iterator

from agent.api.reports import ArbiterView, AuthorityView, VoteView, WaitView
from agent.api.views.source import ReportSource
from agent.config.schema.arbiter import KINDS
from agent.core.authority.contract import AuthorityStatus
from agent.core.authority.election import ARBITER
from agent.core.authority.state import ElectionState
from agent.core.effects import Kind
from agent.core.enums import PeerStanding, Quorum, Reason
from agent.core.ids import FOREVER, NEVER, HierarchyId, Instant, NodeId, later
from agent.core.messages import HierarchyReport, Register
from agent.core.model import Hierarchy
from agent.core.node import Node
from agent.core.policy import preconditions
from agent.core.reporting import arbiter_errors


def arbiter_view(agent: ReportSource, node: Node) -> ArbiterView | None:
    """Return the arbiter's status, including the start of a current outage, or None if none is configured."""
    parameters = agent.config.arbiter
    if parameters is None:
        return None
    kind = next(kind for kind, type_ in KINDS.items() if isinstance(parameters, type_))
    errors, needed = arbiter_errors(node.state), node.state.cluster.needs_arbiter
    if not errors:
        return ArbiterView(kind=kind, needed=needed)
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
    return AuthorityView(standing=standing.value, left_ms=left_ms, votes=dict(_votes(node, name, at)))


def quorum_warning(node: Node, arbiter: ArbiterView | None) -> str:
    """Return a warning if unreachable voters have cost this node its quorum, or if one more loss would.

    Return "" otherwise.
    """
    cluster = node.state.cluster
    missing = ["the arbiter"] if arbiter is not None and arbiter.trouble else []
    missing += [name for name, peer in node.state.peers.items() if peer.standing is not PeerStanding.ALIVE]
    reached, needed = cluster.voters - len(missing), cluster.voters // 2 + 1
    if cluster.quorum is not Quorum.MAJORITY or not missing or reached > needed:
        return ""
    no_quorum = f"services on {node.state.me} must stop as soon as their leases expire"
    consequence = (
        f"if one more vote is lost, services on {node.state.me} must stop" if reached == needed else no_quorum
    )
    return f"{reached} of {cluster.voters} votes are available (missing: {', '.join(missing)}): {consequence}"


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
