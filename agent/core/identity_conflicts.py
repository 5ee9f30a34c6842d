"""Detects hierarchies that two nodes name or define differently, so that no service starts twice.

Ownership, votes and the arbiter's record are keyed by the hierarchy's name, which an operator can edit. The
real identity of a hierarchy is the set of objects, such as addresses and mount points, that it manages.

Invariants:
- This node does not start a hierarchy that a peer has under a name that is missing from this node's
  configuration. It may be running on the peer, and this node would not know its owner.
- In quorum mode `majority`, a hierarchy that has never been started under its name waits for a report from
  every node, because a majority of votes for a new name proves nothing.
- A node does not take over a hierarchy that it defines differently from the last owner, for example with
  another disk.
- Other differences between configurations neither move nor stop anything. A node that missed a change is
  handled by `policy.ownership.definitions`.
"""

import hashlib
from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import NamedTuple

from agent.core.authority.forced_quorum import force_advice
from agent.core.enums import RUNS, PeerStanding, Quorum
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import HierarchyReport, Report
from agent.core.model import Cluster, Hierarchy, Thing
from agent.core.state import NodeState, PeerState
from agent.core.text.phrases import Phrase, message


class LocalDefinition(NamedTuple):
    """The objects that a hierarchy manages in this node's configuration.

    See `policy.ownership.definitions`.
    """

    objects: tuple[str, ...]  # the sorted fingerprints of each object together with its kit
    digest: str


def local_definition(spec: Hierarchy) -> LocalDefinition:
    """Return the fingerprints of the objects that the hierarchy manages, and one digest of them all."""
    objects = sorted(
        {
            _hash(f"{resource.kit} {_fingerprint(managed)}")
            for resource in spec.resources
            for managed in resource.touches
        }
    )
    return LocalDefinition(tuple(objects), _hash(" ".join(objects)))


def compare_with_peer(peer: PeerState, cluster: Cluster) -> None:
    """Record in `peer` which hierarchies only the peer has configured, and which only this node has."""
    local_names = {spec.name for spec in cluster.hierarchies}
    peer_names = _hierarchy_names(peer.report)
    if local_names == peer_names:
        peer.has_alone, peer.lacks = (), ()
        return
    reports = peer.report.hierarchies if peer.report is not None else ()
    peer.has_alone = tuple(report for report in reports if report.register.hierarchy not in local_names)
    peer.lacks = (
        tuple(spec.name for spec in cluster.hierarchies if spec.name not in peer_names) if reports else ()
    )


def fingerprints_to_report(spec: Hierarchy, peers: Iterable[PeerState]) -> tuple[str, ...]:
    """Return fingerprints of the objects that the hierarchy manages, for this node's status report.

    The result is empty unless some peer has no hierarchy of this name.
    """
    if not any(spec.name in peer.lacks for peer in peers):
        return ()
    return _fingerprints(spec)


def find_renames(before: Cluster, after: Cluster) -> list[tuple[HierarchyId, HierarchyId]]:
    """Return (old name, new name) for each hierarchy that `after` has, wholly or partly, under a new name."""
    old_specs, new_specs = ({spec.name: spec for spec in cluster.hierarchies} for cluster in (before, after))
    return [
        (old, name)
        for old in old_specs.keys() - new_specs.keys()
        for name in new_specs.keys() - old_specs.keys()
        if not _identifiers(old_specs[old]).isdisjoint(_identifiers(new_specs[name]))
    ]


def ineligibility(state: NodeState, spec: Hierarchy, confirmed_off: Collection[NodeId]) -> Phrase | None:
    """Return why an identity conflict forbids starting the hierarchy on this node, or None.

    Conflicts with the nodes in `confirmed_off`, which an operator has confirmed to be powered off, are
    ignored.
    """
    if is_new(state, spec.name):
        for name, peer in state.peers.items():
            if name not in confirmed_off and (peer.standing is not PeerStanding.ALIVE or peer.report is None):
                problem = message("unfit-new", name=spec.name, peer=name)
                return force_advice(problem, state.cluster, state.peers, state.quorum) or message(
                    "unfit-peer-off", why=problem, peer=name, node=state.me, name=spec.name
                )
    for name, peer in state.peers.items():
        for other in peer.has_alone:
            if (
                name not in confirmed_off
                and _may_run(name, peer, other)
                and _is_same_service(spec, name, other)
            ):
                return message("unfit-renamed", name=other.register.hierarchy, peer=name)
    register = state.ownership.registers[spec.name]
    last_owner = register.owner or register.previous
    if (
        last_owner in state.peers
        and last_owner not in confirmed_off
        and spec.name in state.peers[last_owner].unlike
    ):
        problem = message("unfit-diverged", name=spec.name, peer=last_owner)
        return force_advice(problem, state.cluster, state.peers, state.quorum) or message(
            "unfit-owner-off", why=problem, peer=last_owner, node=state.me, name=spec.name
        )
    return None


def is_new(state: NodeState, name: HierarchyId) -> bool:
    """Return whether the quorum mode is `majority` and no node has ever owned a hierarchy of this name."""
    return state.cluster.quorum is Quorum.MAJORITY and state.ownership.registers[name].term == 0


def _hierarchy_names(report: Report | None) -> set[HierarchyId]:
    return {hierarchy.register.hierarchy for hierarchy in report.hierarchies} if report is not None else set()


def _may_run(name: NodeId, peer: PeerState, other: HierarchyReport) -> bool:
    """Return whether the peer may be running the hierarchy described by `other`, or may start it.

    A live peer may start it at any moment. An unreachable peer may still run what it last reported.
    """
    if peer.standing is PeerStanding.ALIVE:
        return True
    return other.register.owner == name or any(resource.state in RUNS for resource in other.resources)


def _is_same_service(spec: Hierarchy, peer: NodeId, other: HierarchyReport) -> bool:
    """Return whether the peer's hierarchy `other` is the same service as the local hierarchy `spec`."""
    if other.touches:
        peer_fingerprints = set(other.touches)
        objects = {managed for resource in spec.resources for managed in resource.touches}
        return any(
            _fingerprint(managed) in peer_fingerprints
            for managed in objects
            if not managed.local or peer in spec.nodes
        )
    # The peer has not reported its managed objects, or not yet, so compare the resource tags instead.
    tags = {resource.tag for resource in other.resources}
    return peer in spec.nodes and any(resource.tag in tags for resource in spec.resources)


def _identifiers(spec: Hierarchy) -> set[Tag | Thing]:
    """Return the tags and managed objects by which a hierarchy is recognized after it is renamed."""
    return {resource.tag for resource in spec.resources}.union(
        *(resource.touches for resource in spec.resources)
    )


def _fingerprints(spec: Hierarchy) -> tuple[str, ...]:
    return tuple(
        dict.fromkeys(_fingerprint(managed) for resource in spec.resources for managed in resource.touches)
    )


@lru_cache(maxsize=4_096)
def _fingerprint(managed: Thing) -> str:
    """Return a 48-bit hash of a managed object, short enough for heartbeats and unlikely to collide."""
    return _hash(f"{'local ' if managed.local else ''}{managed.name}")


def _hash(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=6, person=b"kage thing").hexdigest()
