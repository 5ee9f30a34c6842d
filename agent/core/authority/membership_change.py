"""Who votes may change while everything runs: a machine is replaced, a node or the arbiter comes or goes.

Each node goes by the list of its configuration, and takes up another one between two lives of its agent, one
node after the other. So for a while two lists are in force. Keeps:
- a node takes up another list only while all that stay are heard, and go by the next list, or by its own with
  an agent that it has known for as long as a promise binds;
- one voter comes or goes at a time, or machines are replaced and enough voters stay (`_overlap`);
- an arbiter takes the place of another one in two steps: in between both vote as one (`arbiters`), and the
  former goes when both know by which list;
- whoever goes has no promise of this node's, owns nothing, and isn't still to be fenced: all three are by its
  name, which another machine may get. If it came back and won a term in the middle of the change, perhaps
  nobody can take over: an operator confirms that it is off;
- what that rests on is on disk: the next life knows nothing else;
- whoever goes stays named in `replaced`: two lists of the same names, before and after, aren't the same list;
- a new voter grants nobody before it has heard all others, and before the arbiter's records are by its list;
  one that has another machine's name waits for one promise's time more (`learning`);
- whoever finds at the arbiter that his list is outdated writes nothing there (`voter_list`);
- a machine that has lost its memory, and begins with an old file, takes up a list that a peer goes by: it
  has granted nobody by its own.

Why that is safe: of two majorities that can form while two lists are in force, one by each, both have a voter
that stays. It votes once in a term and is bound by what it promised, whichever list it goes by. Once all that
stay have the new list, nobody gets a majority by the old one: those that stay don't hear a voter that went,
and it doesn't write at the arbiter. But a majority that has formed counts for one promise's time more. Each
one that needn't share a voter with it waits so long: one with a machine that takes another's place, and one
by the list after the next.

That needs all that stay to remember, and to get the new list before they go themselves. What follows where
they don't is in docs/safety.md, under "What isn't promised".
"""

from __future__ import annotations

from collections.abc import Collection

from agent.core.authority.election import Election, ElectionContext
from agent.core.effects import Effect, Kind, Severity
from agent.core.enums import PeerStanding
from agent.core.ids import Instant, NodeId, later
from agent.core.model import FIRST_VOTERS, Cluster, VoterList
from agent.core.phrases import say
from agent.core.protocol_version import VOTER_LISTS


def why_not(table: ElectionContext, seats: Collection[Election], after: Cluster, at: Instant) -> str:
    """Why this node's next life may not go by the voters of that configuration; empty if it may.

    `at` FOREVER: why not, however long it waits while nothing happens.
    """
    before = table.cluster
    if before.voters_mark == after.voters_mark:
        return ""
    if table.life.learning is not None and any(_has(table, name, after) for name in table.alive()):
        return ""
    gone = _gone(before, after)
    if why := _too_much(before, after, gone):
        return why
    if table.life.learning is not None or table.ledger.failed:
        return f"{table.me} doesn't vote now: kage status says why"
    if not table.ledger.is_idle:
        return f"{table.me} is writing its state to disk: try again in a moment"
    whys = [
        _why_not_without(table, name) if name in gone else _why_not_with(table, name, after)
        for name in table.peers
    ]
    lacking = [name for name in table.peers if not _has(table, name, after)]
    is_first_without_one = _parts_arbiters(before, after) and not any(
        _has(table, name, after) and _list_of(table, name).number for name in table.peers
    )
    for seat in seats:
        whys += [_why_not_yet(seat, name) for name in lacking if name not in gone]
        whys += [_why_named(seat, name) for name in sorted(gone)]
        if seat.arbiter is not None and after.arbiter and seat.arbiter.trouble:
            whys.append(f"the arbiter must answer: {seat.arbiter.trouble}")
        elif is_first_without_one and seat.arbiter is not None and not seat.arbiter.shares_voter_list:
            whys.append(f"the arbiters don't all know of the previous change yet ({seat.name})")
    whys += [
        _why_bound(seats, name, at) if name in gone else _why_too_soon(table, name, at)
        for name in table.peers
        if name in gone or name in lacking
    ]
    return next(filter(None, whys), "")


def tell_outdated(seat: Election, at: Instant) -> list[Effect]:
    """The arbiter knows a newer list. No alarm if a peer that is heard has it: this node restarts soon."""
    assert seat.arbiter is not None, seat.name
    assert seat.arbiter.record is not None, seat.name
    newer = seat.arbiter.record.voter_list.mark
    if any(_list_of(seat.table, name).mark == newer for name in seat.table.alive()):
        return []
    return [seat.tell(Kind.ARBITER_TROUBLE, at, say("voters-outdated"), Severity.ALARM)]


def _has(table: ElectionContext, peer: NodeId, after: Cluster) -> bool:
    """Does that peer go by it already?"""
    return _list_of(table, peer).mark == after.voters_mark


def _why_not_without(table: ElectionContext, peer: NodeId) -> str:
    is_heard = table.peers[peer].standing is PeerStanding.ALIVE
    return (
        f"{peer} is still heard: end its agent first: systemctl disable --now kagemusha" if is_heard else ""
    )


def _why_not_with(table: ElectionContext, name: NodeId, after: Cluster) -> str:
    peer = table.peers[name]
    if peer.standing is not PeerStanding.ALIVE:
        return f"{name} isn't heard, and all nodes that stay must be"
    if peer.vocabulary < VOTER_LISTS:
        return f"{name} has an older version, which can't do this while services run: upgrade it first"
    return "" if _is_near(table, name, after) else f"{name} hasn't applied the previous change yet"


def _why_not_yet(seat: Election, peer: NodeId) -> str:
    """A voter that still has to hear one that goes would wait for it for ever.

    It isn't asked of one that has the next list: that one waits for this node to take it up.
    """
    said = seat.said(peer)
    return (
        ""
        if said is not None and said[1].vote is not None
        else f"{peer} doesn't vote yet: kage status says why"
    )


def _why_named(seat: Election, node: NodeId) -> str:
    """The machine that gets its name would be taken for the owner, or be fenced in its place.

    An owner fences until it has an operator's word for this very hierarchy.
    """
    if node in seat.table.life.confirmed_off and seat.register.owner != seat.table.me:
        return ""
    if node == seat.register.owner:
        why = f"{seat.name} belongs to {node}: another node must take it over first. If none does"
    elif node in seat.register.suspects:
        why = f"{seat.name} was taken from {node}, which must be fenced first. If that fails"
    else:
        return ""
    command = f"kage in-service {seat.name} --owner-is-off {node}"
    return f"{why}, and that machine is certainly off, run on {seat.table.me}: {command}"


def _why_bound(seats: Collection[Election], peer: NodeId, at: Instant) -> str:
    """It may have won a term by this node's vote, and have been cut off before it could say so."""
    for seat in seats:
        if seat.voter.vote.candidate == peer and at < seat.voter.free_at():
            return f"{peer} may still run {seat.name}: end its agent, or switch that machine off"
    return ""


def _why_too_soon(table: ElectionContext, peer: NodeId, at: Instant) -> str:
    """An earlier life of its agent may have had a majority by the list before: that may still count.

    It isn't asked of one that has the next list: that one has waited so long itself.
    """
    is_long_known = at >= later(table.peers[peer].met_at, table.binds_ms(peer))
    return "" if is_long_known else f"the agent of {peer} has only been heard for a short time"


def _gone(before: Cluster, after: Cluster) -> set[NodeId]:
    """The nodes of which no machine stays that votes now."""
    return {
        node
        for node in before.nodes
        if node not in after.nodes or after.replaced.count(node) > before.replaced.count(node)
    }


def _too_much(before: Cluster, after: Cluster, gone: set[NodeId]) -> str:
    """Why that can't be done in one step."""
    if lacking := _forgotten(before, after):
        return (
            f"add {', '.join(lacking)} to cluster.replaced, and keep the other entries: this takes the vote "
            "from the old machine, in case it comes back"
        )
    if strange := _more_often(after.replaced, before.replaced).difference(before.nodes, after.nodes):
        return (
            f"cluster.replaced has {', '.join(sorted(strange))}, "
            "but no machine of that name is removed or replaced: correct it"
        )
    added, removed = set(after.nodes).difference(before.nodes), gone.difference(after.nodes)
    other_arbiter = before.arbiter != after.arbiter or set(before.arbiters) != set(after.arbiters)
    if len(added) + len(removed) + (len(gone) > len(removed)) + other_arbiter > 1:
        return (
            "more than one voter is added or removed: change one, "
            "and the next when all nodes have that change"
        )
    if before.arbiter and after.arbiter and other_arbiter and not _shares_arbiter(before, after):
        return (
            "it has another arbiter, and the old one must also vote during the change: use kage config apply"
        )
    if len(gone) > len(removed) and after.runs_ms < before.runs_ms:  # the new machine would wait too little
        return "a machine is replaced, and a time of the cluster gets shorter: apply one, and then the other"
    if not _overlap(before, after, staying_nodes=len(before.nodes) - len(gone)):
        return "too few voters stay: the others could be a majority without them"
    return ""


def _shares_arbiter(before: Cluster, after: Cluster) -> bool:
    """Does one of those that vote now vote then, too?"""
    return not set(before.arbiters).isdisjoint(after.arbiters)


def _parts_arbiters(before: Cluster, after: Cluster) -> bool:
    """Does one of two arbiters go?"""
    return after.arbiter and not set(before.arbiters) <= set(after.arbiters)


def _forgotten(before: Cluster, after: Cluster) -> list[NodeId]:
    """Nodes whose machines went, and of which the list after that doesn't say so."""
    removed = tuple(node for node in before.nodes if node not in after.nodes)
    return sorted(_more_often(before.replaced + removed, after.replaced))


def _more_often(these: tuple[NodeId, ...], those: tuple[NodeId, ...]) -> set[NodeId]:
    """The nodes that the first list names more often than the second."""
    return {node for node in these if these.count(node) > those.count(node)}


def _overlap(before: Cluster, after: Cluster, *, staying_nodes: int) -> bool:
    """Do any two majorities, one by each list, share a voter that stays?

    A new node doesn't vote yet; a new arbiter does at once, and a former one may still be asked.
    """
    staying = staying_nodes + (before.arbiter and after.arbiter)
    by_old = before.voters // 2 + 1 - (before.voters - staying)
    by_new = after.voters // 2 + 1 - (after.arbiter and not before.arbiter)
    return by_new <= staying < by_old + by_new


def _is_near(table: ElectionContext, peer: NodeId, after: Cluster) -> bool:
    """Does that peer go by this node's list, or by the next one?"""
    said, mine = _list_of(table, peer), table.life.voter_list
    return _has(table, peer, after) or (said == mine if said.number else mine.number == 0)


def _list_of(table: ElectionContext, peer: NodeId) -> VoterList:
    """By which that peer goes."""
    report = table.peers[peer].report
    return (report.voter_list if report is not None else None) or FIRST_VOTERS
