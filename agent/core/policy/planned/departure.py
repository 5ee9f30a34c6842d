"""The handshake between a voter whose agent is stopping and the owners that may need its vote.

The voter reports that it is stopping, and keeps voting until each owner has *dismissed* it. An owner
dismisses a voter once its lease is valid without any stopping voter. If the remaining voters are not a
majority, the owner first *pins* the hierarchy: it marks the register as unattended, so that no other node may
take over. A pinned hierarchy keeps running without a lease, and is unpinned when a majority grants it again.

Invariants:
- A pinned hierarchy is exempt from its lease only after a majority has committed the mark. The exemption ends
  as soon as the mark is cleared, and a later mark must be committed again.
- Without a lease, a pinned hierarchy is checked and may be stopped, but no resource is started or recovered.
- No hierarchy is started on a lease that depends on a voter that is stopping or has left.
- A voter's wait is limited (`shutdown.departure_deadline`). Safety never depends on it.
"""

from dataclasses import replace

from agent.core.authority.contract import AuthorityStatus
from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.enums import PeerStanding, Quorum
from agent.core.ids import NEVER, HierarchyId, Instant, NodeId, later
from agent.core.policy.vote_count import count_votes
from agent.core.state import PeerState
from agent.core.text.phrases import message

# The owner's role


def update_pin(context: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Pin or unpin a hierarchy whose lease this node holds, depending on the votes that remain."""
    authority, machine = context.authority, context.machines[name]
    hierarchy, register = machine.state, authority.register(name)
    if authority.outlasts_departures(name, at):
        hierarchy.short_of_votes_since = None
        return _unpin(context, name) if register.unattended else []
    if register.unattended:
        hierarchy.pinned = True
        return []
    if machine.is_down or not (stopping := _stopping_peers(context)):
        hierarchy.short_of_votes_since = None
        return []
    if hierarchy.short_of_votes_since is None:
        hierarchy.short_of_votes_since = at
    # A vote that can replace the voter's, such as the arbiter's, gets some time to arrive.
    replaced_by = later(hierarchy.short_of_votes_since, context.state.cluster.heartbeat.dead_after_ms // 2)
    if count_votes(context, at, hierarchy=name).has_quorum and not context.deadlines.passed(replaced_by, at):
        return []
    hierarchy.pinned = True
    text = message("pinned", nodes=", ".join(stopping), node=context.state.me)
    notice = notify(at, Kind.PEER_LEFT, Severity.WARNING, text, hierarchy=name)
    return [*authority.update_register(replace(register, unattended=True)), notice]


def maintain_pin(context: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Pin, reacquire or unpin a hierarchy with a resource that cannot be removed and is left as it is."""
    unremoved = context.machines[name].state.unremoved
    if unremoved is None or not unremoved.stays:
        return []
    if context.authority.status(name, at) is AuthorityStatus.HELD:
        return update_pin(context, name, at)
    return context.authority.acquire(name, at) if context.is_lease_exempt(name) else []


def _unpin(context: NodeContext, name: HierarchyId) -> list[Effect]:
    context.machines[name].state.pinned = False
    _end_exemption(context, name)
    return context.authority.update_register(replace(context.authority.register(name), unattended=False))


def _end_exemption(context: NodeContext, name: HierarchyId) -> None:
    context.state.left_alone = tuple(other for other in context.state.left_alone if other != name)


def update_exemption(context: NodeContext, name: HierarchyId) -> None:
    """Exempt a hierarchy from its lease once its unattended mark is committed, until the mark is gone."""
    state, hierarchy = context.state, context.machines[name].state
    if not context.was_left_running(name):
        hierarchy.pinned = False
        if state.left_alone:
            _end_exemption(context, name)
    elif (
        (hierarchy.pinned or state.stopping) and name not in state.left_alone and _has_consent(context, name)
    ):
        state.left_alone = (*state.left_alone, name)


def _has_consent(context: NodeContext, name: HierarchyId) -> bool:
    return context.authority.is_committed(name)


def departing_replica(context: NodeContext, name: HierarchyId) -> NodeId | None:
    """Return a peer that holds an in-sync replica and whose host is shutting down, or None.

    Without a majority, that replica cannot be removed from the in-sync set, so every write would block.
    That does not justify stopping a hierarchy in maintenance, for which the result is always None.
    """
    if context.machines[name].state.hands_off:
        return None
    for node in context.authority.register(name).in_sync:
        peer = context.state.peers.get(node)
        if peer is not None and peer.report is not None and peer.report.departing:
            return node
    return None


def dismissed_peers(context: NodeContext, at: Instant) -> tuple[NodeId, ...]:
    """Return the stopping peers that this node no longer needs.

    A peer whose host is shutting down is also needed until this node has stopped and released the hierarchies
    that it is stopping, because that peer may hold a replica and has to learn of the release.
    """
    if not (stopping := _stopping_peers(context)):
        return ()
    for name in context.machines:
        if context.needs_lease(name) and not context.authority.outlasts_departures(name, at):
            return ()
    if not any(_is_releasing(context, name) for name in context.machines):
        return stopping
    reports = [(node, context.state.peers[node].report) for node in stopping]
    return tuple([node for node, report in reports if report is not None and not report.departing])


def _is_releasing(context: NodeContext, name: HierarchyId) -> bool:
    """Return whether this node is stopping the hierarchy, or has not reported its release yet."""
    machine, authority = context.machines[name], context.authority
    if authority.reported_register(name).owner != context.state.me or machine.state.stuck:
        return False
    return authority.register(name).owner is None or (
        machine.state.leaving is not None and not machine.is_down
    )


def _stopping_peers(context: NodeContext) -> tuple[NodeId, ...]:
    return tuple([node for node, peer in context.state.peers.items() if peer.is_stopping])


# The voter's role


def awaited_owners(context: NodeContext) -> list[NodeId]:
    """Return the running owners, and the candidates of this node's votes, that have not dismissed it yet."""
    state = context.state
    if state.cluster.quorum is not Quorum.MAJORITY:
        return []
    return [
        node
        for node, peer in state.peers.items()
        if _is_running(context, peer)
        and _may_own_hierarchy(context, node)
        and (
            peer.standing is not PeerStanding.ALIVE
            or not peer.report
            or state.me not in peer.report.dismissed
        )
    ]


def _is_running(context: NodeContext, peer: PeerState) -> bool:
    """Return whether a peer's agent runs. One that has just started may count a grant before it is alive."""
    state = context.state
    if peer.standing is PeerStanding.ALIVE:
        return True
    return peer.unconfirmed_at != NEVER and not context.deadlines.passed(
        later(peer.unconfirmed_at, state.cluster.heartbeat.dead_after_ms), state.stepped_at
    )


def _may_own_hierarchy(context: NodeContext, node: NodeId) -> bool:
    """Return whether `node` is an owner, or may have won with this node's vote and not reported that yet."""
    for name in context.machines:
        vote_state = context.authority.vote_state(name)
        vote = None if vote_state is None else vote_state.vote
        if context.authority.register(name).owner == node or (vote is not None and vote.candidate == node):
            return True
    return False
