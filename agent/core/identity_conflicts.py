"""The same service under two names, or two under one, where the configurations of two nodes differ.

A hierarchy's name is what its owner, its votes and the arbiter's record go by, and anybody can edit it. What
it touches is what it is. Keeps: nothing starts here that another node's configuration has under a name that
this one's hasn't: it may run there, and nobody here would know who owns it. And where nodes vote, what was
never started under its name waits for every node's word: a majority's votes for a new name prove nothing.
Nor does a node take over what it would start as something else than its owner had: with another disk in the
place of one, say. Other differences move nothing and stop nothing.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable
from functools import cache

from agent.core.enums import RUNS, PeerStanding, Quorum
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import HierarchyReport, Report
from agent.core.model import Cluster, Hierarchy, Thing
from agent.core.state import NodeState, PeerLife


def compare(peer: PeerLife, cluster: Cluster) -> None:
    """Note which hierarchies a peer's configuration has alone, and which only this one's has."""
    mine = {spec.name for spec in cluster.hierarchies}
    theirs = _names(peer.report)
    if mine == theirs:
        peer.has_alone, peer.lacks = (), ()
        return
    said = peer.report.hierarchies if peer.report is not None else ()
    peer.has_alone = tuple(each for each in said if each.register.hierarchy not in mine)
    peer.lacks = tuple(spec.name for spec in cluster.hierarchies if spec.name not in theirs) if said else ()


def touched(spec: Hierarchy, peers: Iterable[PeerLife]) -> tuple[str, ...]:
    """What a report says of the things it touches: nothing, unless a peer doesn't know the hierarchy."""
    if not any(spec.name in peer.lacks for peer in peers):
        return ()
    return _marks(spec)


def renamed(before: Cluster, after: Cluster) -> list[tuple[HierarchyId, HierarchyId]]:
    """Hierarchies of which another configuration has all or a part under another name, with that name."""
    gone, new = ({spec.name: spec for spec in each.hierarchies} for each in (before, after))
    return [
        (old, name)
        for old in gone.keys() - new.keys()
        for name in new.keys() - gone.keys()
        if not _known_by(gone[old]).isdisjoint(_known_by(new[name]))
    ]


def why_not(state: NodeState, spec: Hierarchy, vouched_off: Collection[NodeId]) -> str:
    """Why this hierarchy mustn't start here: a peer may have it under another name; empty if none has."""
    if is_new(state, spec.name):
        for name, peer in state.peers.items():
            if name not in vouched_off and (peer.standing is not PeerStanding.ALIVE or peer.report is None):
                return (
                    f"it is new, and {name} may have it under another name: start {name}, or if it is off, "
                    f"run on {state.me}: kage in-service {spec.name} --owner-is-off {name}"
                )
    for name, peer in state.peers.items():
        for other in peer.has_alone:
            if name not in vouched_off and _may_run(name, peer, other) and _is_same(spec, name, other):
                return _say(name, other.register.hierarchy)
    register = state.ownership.registers[spec.name]
    last = register.owner or register.previous
    if last in state.peers and last not in vouched_off and spec.name in state.peers[last].unlike:
        return (
            f"its resources here differ from those on {last}, whose configuration differs: kage config diff "
            f"{last}; if {last} is off, run on {state.me}: kage in-service {spec.name} --owner-is-off {last}"
        )
    return ""


def is_new(state: NodeState, name: HierarchyId) -> bool:
    """Was it never started under this name, by a majority's votes?"""
    return state.cluster.quorum is Quorum.MAJORITY and state.ownership.registers[name].term == 0


def _names(report: Report | None) -> set[HierarchyId]:
    return {each.register.hierarchy for each in report.hierarchies} if report is not None else set()


def _may_run(name: NodeId, peer: PeerLife, other: HierarchyReport) -> bool:
    """A living peer may start it at any moment; one that isn't heard may run what it ran last."""
    if peer.standing is PeerStanding.ALIVE:
        return True
    return other.register.owner == name or any(each.state in RUNS for each in other.resources)


def _is_same(spec: Hierarchy, peer: NodeId, other: HierarchyReport) -> bool:
    if other.touches:
        there = set(other.touches)
        things = {thing for each in spec.resources for thing in each.touches}
        return any(_mark(thing) in there for thing in things if not thing.local or peer in spec.nodes)
    tags = {each.tag for each in other.resources}  # it doesn't say what it touches, or not yet
    return peer in spec.nodes and any(each.tag in tags for each in spec.resources)


def _known_by(spec: Hierarchy) -> set[Tag | Thing]:
    return {each.tag for each in spec.resources}.union(*(each.touches for each in spec.resources))


def _say(peer: NodeId, other: HierarchyId) -> str:
    return (
        f"in {peer}'s configuration it is called {other}: write the same file on both nodes, then run on "
        "both: kage config reload"
    )


@cache
def _marks(spec: Hierarchy) -> tuple[str, ...]:
    return tuple(dict.fromkeys(_mark(thing) for each in spec.resources for thing in each.touches))


@cache
def _mark(thing: Thing) -> str:
    """Short, for it rides on heartbeats; 48 bits, so that two things never have the same by chance."""
    text = f"{'local ' if thing.local else ''}{thing.name}"
    return hashlib.blake2b(text.encode(), digest_size=6, person=b"kage thing").hexdigest()
