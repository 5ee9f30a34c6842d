"""Rules for online membership changes: replacing a host, and adding or removing a node or the arbiter.

Each node uses the voter list of its configuration, and switches to a new list by restarting its agent. The
nodes restart one at a time, so two lists are active for a while.

Invariants:
- A node switches lists only while every remaining node is reachable and either uses the new list, or uses
  this node's list with an agent incarnation that this node has known for one promise duration.
- One voter is added or removed at a time, or hosts are replaced while enough voters remain
  (`_majorities_overlap`). The exception is a forced change, which has its own rules (`forced_quorum`).
- An arbiter is replaced in two steps. In between, both arbiters vote as one (`joint_arbiter`), and the old
  arbiter is removed only once both have the current voter list.
- A departing node holds no promise from this node, owns nothing, and is not waiting to be fenced. All three
  refer to the node's name, which another host may receive. If the departing node returned and won a term
  during the change, it may be that no node can take over until an operator confirms that it is off.
- The state on which these checks rely is on disk, because the restarted agent knows nothing else.
- A departing node stays listed in `cluster.replaced`, so that the lists before and after a replacement differ
  although they contain the same names.
- A new voter grants no vote until all other voters have reported and the arbiter's records use its list. A
  host that takes over another host's name waits for one more promise duration (`rejoin`).
- A node that learns from the arbiter's record that its list is outdated does not write to the arbiter
  (`membership`).
- A host that has lost its state and starts with an old configuration may switch to a list that a peer uses,
  because it has granted no vote under its own list.

Safety argument: while two lists are active, a majority under the old list and a majority under the new list
share a remaining voter. That voter votes once per term and keeps its promises, whichever list it uses. Once
all remaining nodes have the new list, no node can obtain a majority under the old one, because the remaining
nodes ignore a removed voter and the removed voter does not write to the arbiter. However, a majority that has
already formed stays valid for one more promise duration. Every majority that need not share a voter with it
waits that long: one that includes a replacement host, and one under the list after next.

This argument requires that the remaining nodes keep their stored state, and receive the new list before they
are removed themselves. The consequences if they do not are in docs/explanation/safety.md, under
"What is not guaranteed".
"""

from collections.abc import Collection

from agent.core.authority import forced_quorum
from agent.core.authority.election import Election, ElectionContext
from agent.core.effects import Effect, Kind, Severity
from agent.core.enums import PeerStanding
from agent.core.ids import FOREVER, Instant, NodeId, later
from agent.core.model import FIRST_VOTERS, Cluster, VoterList
from agent.core.text.phrases import message


def change_rejection(
    shared: ElectionContext, elections: Collection[Election], after: Cluster, at: Instant
) -> str:
    """Return the reason why this agent may not restart with the voters of `after`, or "" if it may.

    With `at=FOREVER`, treat all timed waits as over and all disk writes as complete.
    """
    before = shared.cluster
    if before.voters_mark == after.voters_mark:
        return ""
    if forced_quorum.is_forced(before, after):
        return forced_quorum.change_rejection(shared, elections, after, at)
    if shared.quorum.learning is not None and any(
        _uses_new_list(shared, name, after) for name in shared.live_peers()
    ):
        return ""
    departing = _departing_nodes(before, after)
    if reason := _step_rejection(before, after, departing):
        return reason
    if shared.quorum.learning is not None or shared.store.error:
        return f"{shared.me} cannot vote at the moment. Run kage status to see the reason"
    if at != FOREVER and not shared.store.is_idle:
        return f"{shared.me} is writing its state to disk. Try again in a moment"
    reasons = [
        _departing_peer_rejection(shared, name)
        if name in departing
        else _remaining_peer_rejection(shared, name, after)
        for name in shared.peers
    ]
    not_switched = [name for name in shared.peers if not _uses_new_list(shared, name, after)]
    is_first_to_drop_arbiter = _drops_arbiter(before, after) and not any(
        _uses_new_list(shared, name, after) and _peer_voter_list(shared, name).number for name in shared.peers
    )
    for election in elections:
        reasons += [
            _non_voting_peer_rejection(election, name) for name in not_switched if name not in departing
        ]
        reasons += [_register_rejection(election, name) for name in sorted(departing)]
        if election.arbiter is not None and after.arbiter and election.arbiter.error:
            reasons.append(f"the arbiter must be available to change the voters: {election.arbiter.error}")
        elif (
            is_first_to_drop_arbiter
            and election.arbiter is not None
            and not election.arbiter.shares_voter_list
        ):
            reasons.append(
                f"not all arbiters have recorded the previous change of voters yet ({election.name})"
            )
    reasons += [
        _promise_rejection(elections, name, at)
        if name in departing
        else _recent_restart_rejection(shared, name, at)
        for name in shared.peers
        if name in departing or name in not_switched
    ]
    return next(filter(None, reasons), "")


def alarm_outdated_list(election: Election, at: Instant) -> list[Effect]:
    """Raise an alarm because the arbiter's record has a newer voter list than this node.

    Raise none if a live peer uses that list, because this node is then about to restart with it.
    """
    assert election.arbiter is not None, election.name
    assert election.arbiter.record is not None, election.name
    newer = election.arbiter.record.voter_list.mark
    if any(_peer_voter_list(election.shared, name).mark == newer for name in election.shared.live_peers()):
        return []
    return [election.notice(Kind.ARBITER_TROUBLE, at, message("voters-outdated"), Severity.ALARM)]


def _uses_new_list(shared: ElectionContext, peer: NodeId, after: Cluster) -> bool:
    """Return whether the peer already uses the voter list of `after`."""
    return _peer_voter_list(shared, peer).mark == after.voters_mark


def _departing_peer_rejection(shared: ElectionContext, peer: NodeId) -> str:
    """Return a rejection if the agent of a departing peer is still running, and otherwise ""."""
    is_alive = shared.peers[peer].standing is PeerStanding.ALIVE
    return (
        f"the agent on {peer} is still running. Stop it there first: systemctl disable --now kagemusha"
        if is_alive
        else ""
    )


def _remaining_peer_rejection(shared: ElectionContext, name: NodeId, after: Cluster) -> str:
    """Return a rejection if a remaining peer is unreachable, too old or on another voter list, or ""."""
    peer = shared.peers[name]
    if peer.standing is not PeerStanding.ALIVE:
        return f"{name} is unreachable, and every node that stays in the cluster must be reachable"
    if peer.is_unsupported:
        return f"{name} runs a release that is too old for this cluster. Upgrade it first"
    return (
        ""
        if _uses_current_or_new_list(shared, name, after)
        else f"{name} has not applied the previous change of voters yet"
    )


def _non_voting_peer_rejection(election: Election, peer: NodeId) -> str:
    """Return a rejection if a remaining peer does not vote yet, and otherwise "".

    A rejoining peer that still awaits a report from a departing voter would wait forever. The caller skips
    peers that already use the new list, because those are waiting for this node to switch.
    """
    reported = election.peer_state(peer)
    return (
        ""
        if reported is not None and reported[1].vote is not None
        else f"{peer} is not voting yet. Run kage status to see the reason"
    )


def _register_rejection(election: Election, node: NodeId) -> str:
    """Return a rejection if a departing node is the owner or has yet to be fenced, and otherwise "".

    A host that receives the node's name would be mistaken for the owner, or be fenced in the old host's
    place. An operator's confirmation that the node is off lifts the rejection, except on the owner, which
    keeps fencing until it has a confirmation for this specific hierarchy.
    """
    if node in election.shared.quorum.confirmed_off and election.register.owner != election.shared.me:
        return ""
    if node == election.register.owner:
        reason = (
            f"{election.name} is owned by {node}, so another node must take "
            "it over first. If no node takes it over"
        )
    elif node in election.register.suspects:
        reason = f"{election.name} was taken over from {node}, which must be fenced first. If fencing fails"
    else:
        return ""
    command = f"kage start {election.name} --owner-is-off {node}"
    return f"{reason} and you are certain that {node} is powered off, run on {election.shared.me}: {command}"


def _promise_rejection(elections: Collection[Election], peer: NodeId, at: Instant) -> str:
    """Return a rejection if this node has an unexpired promise to a departing peer, and otherwise "".

    The peer may have won a term with this node's vote, and been partitioned before it could announce that.
    """
    for election in elections:
        if election.voter.vote.candidate == peer and at < election.voter.free_at():
            return f"{peer} may still be running {election.name}. Stop its agent or power off that host"
    return ""


def _recent_restart_rejection(shared: ElectionContext, peer: NodeId, at: Instant) -> str:
    """Return a rejection if the peer's agent has been known for less than one promise duration, or "".

    The peer's previous incarnation may have had a majority under the previous list, and that lease may still
    be valid. The caller skips peers that already use the new list, because those have waited that long
    themselves.
    """
    is_long_known = at >= later(shared.peers[peer].met_at, shared.promise_ms(peer))
    return (
        ""
        if is_long_known
        else (
            f"the agent on {peer} became reachable so recently that leases from "
            "before then may still be valid. Try again shortly"
        )
    )


def _departing_nodes(before: Cluster, after: Cluster) -> set[NodeId]:
    """Return the nodes that the change removes or whose hosts it replaces."""
    return {
        node
        for node in before.nodes
        if node not in after.nodes or after.replaced.count(node) > before.replaced.count(node)
    }


def _step_rejection(before: Cluster, after: Cluster, departing: set[NodeId]) -> str:
    """Return the reason why the membership change is invalid or unsafe as a single step, or ""."""
    if unlisted := _missing_from_replaced(before, after):
        return (
            f"add {', '.join(unlisted)} to cluster.replaced and keep the existing entries. This revokes the "
            "old host's vote in case that host comes back"
        )
    if unexpected := _excess_nodes(after.replaced, before.replaced).difference(before.nodes, after.nodes):
        return (
            f"cluster.replaced lists {', '.join(sorted(unexpected))}, "
            "but this change does not remove or replace a host of that name. Correct the list"
        )
    added, removed = set(after.nodes).difference(before.nodes), departing.difference(after.nodes)
    arbiter_changes = before.arbiter != after.arbiter or set(before.arbiters) != set(after.arbiters)
    if len(added) + len(removed) + (len(departing) > len(removed)) + arbiter_changes > 1:
        return (
            "the change adds or removes more than one voter. Change one voter at a time, "
            "and wait until all nodes have applied each change"
        )
    if before.arbiter and after.arbiter and arbiter_changes and not _shares_arbiter(before, after):
        return (
            "the configuration replaces the arbiter, and the old arbiter must keep voting during the change. "
            "Use kage config apply"
        )
    # With shorter timeouts, the replacement host would not wait long enough for the old host's promises.
    if len(departing) > len(removed) and after.runs_ms < before.runs_ms:
        return "the change replaces a host and also shortens a cluster timeout. Apply the two separately"
    if not _majorities_overlap(before, after, staying_nodes=len(before.nodes) - len(departing)):
        return (
            "the change is unsafe: the removed or new voters could form a "
            "majority without any of the voters that stay"
        )
    return ""


def _shares_arbiter(before: Cluster, after: Cluster) -> bool:
    """Return whether at least one arbiter votes both before and after the change."""
    return not set(before.arbiters).isdisjoint(after.arbiters)


def _drops_arbiter(before: Cluster, after: Cluster) -> bool:
    """Return whether the change drops a current arbiter while the cluster keeps an arbiter vote."""
    return after.arbiter and not set(before.arbiters) <= set(after.arbiters)


def _missing_from_replaced(before: Cluster, after: Cluster) -> list[NodeId]:
    """Return the removed or previously replaced nodes that are missing from `after.replaced`."""
    removed = tuple(node for node in before.nodes if node not in after.nodes)
    return sorted(_excess_nodes(before.replaced + removed, after.replaced))


def _excess_nodes(first: tuple[NodeId, ...], second: tuple[NodeId, ...]) -> set[NodeId]:
    """Return the nodes that occur more often in `first` than in `second`."""
    return {node for node in first if first.count(node) > second.count(node)}


def _majorities_overlap(before: Cluster, after: Cluster, *, staying_nodes: int) -> bool:
    """Return whether any majority of the old voters and any of the new voters share a remaining voter.

    The remaining voters must also suffice for a majority under the new list. A new node does not vote yet,
    but a new arbiter votes immediately, and a node may still obtain the vote of a removed arbiter. A
    sole voter is exempt from this, because it could otherwise never add a node. It is in every majority of
    both lists, and leaves its hierarchies running unattended until the new node votes.
    """
    if before.voters == staying_nodes == 1:
        return True
    staying = staying_nodes + (before.arbiter and after.arbiter)
    by_old = before.voters // 2 + 1 - (before.voters - staying)
    by_new = after.voters // 2 + 1 - (after.arbiter and not before.arbiter)
    return by_new <= staying < by_old + by_new


def _uses_current_or_new_list(shared: ElectionContext, peer: NodeId, after: Cluster) -> bool:
    """Return whether the peer uses either this node's current voter list or the list of `after`."""
    peer_list, local_list = _peer_voter_list(shared, peer), shared.quorum.voter_list
    return _uses_new_list(shared, peer, after) or (
        peer_list == local_list if peer_list.number else local_list.number == 0
    )


def _peer_voter_list(shared: ElectionContext, peer: NodeId) -> VoterList:
    """Return the voter list that the peer last reported, by default the cluster's initial list."""
    report = shared.peers[peer].report
    return (report.voter_list if report is not None else None) or FIRST_VOTERS
