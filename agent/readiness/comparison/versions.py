"""Decides which node has changed a file, with a version vector for each file. The functions are pure.

Invariants:
- Only a change that a node sees as the owner advances a vector. A standby's change leaves the record alone.
- A change that was made on an owner counts as superseded only by a version whose vector includes it.
"""

from collections.abc import Mapping

import msgspec

from agent.api.requests.files import Change

MISSING = ""  # the digest of a file that does not exist


class Version(msgspec.Struct, frozen=True, omit_defaults=True):
    """The latest state of a file that a node has agreed on with another, or has produced as the owner."""

    digest: str = MISSING
    vector: dict[str, int] = {}  # the number of changes by each owner
    is_agreed: bool = False  # True once any state of the file has been the same on two nodes
    changed_at: float = 0.0  # the time of the owner's change, in seconds since the epoch


class Side(msgspec.Struct, frozen=True, omit_defaults=True):
    """The current digest of a file on one node, and that node's record of the file."""

    digest: str = MISSING
    version: Version = Version()

    @property
    def is_edited(self) -> bool:
        """Return whether the file was changed while the node was a standby."""
        return self.digest != self.version.digest


def advance(version: Version, digest: str, owner: str, changed_at: float) -> Version:
    """Return the version that results from a change on `owner`."""
    vector = version.vector | {owner: version.vector.get(owner, 0) + 1}
    return Version(digest, vector, version.is_agreed, changed_at)


def agree(owner: str, theirs: Side, ours: Side) -> Version:
    """Return the version that both nodes record if the owner's file (`theirs`) equals the standby's."""
    first, second = theirs.version, ours.version
    nodes = sorted({*first.vector, *second.vector})
    vector = {node: max(first.vector.get(node, 0), second.vector.get(node, 0)) for node in nodes}
    merged = Version(theirs.digest, vector, is_agreed=True, changed_at=first.changed_at)
    # Another standby may still have a state that this agreement discards, so the new version must exceed it.
    if theirs.is_edited or (ours.is_edited and _is_ahead(second.vector, first.vector)):
        return advance(merged, theirs.digest, owner, first.changed_at)
    return merged


def find_change(owner: Side, standby: Side) -> Change:
    """Return the cause of the difference between the owner's and a standby's file."""
    if owner.digest == standby.digest:
        return Change.NONE
    is_owner_ahead = _is_ahead(owner.version.vector, standby.version.vector)
    is_standby_ahead = _is_ahead(standby.version.vector, owner.version.vector)
    if is_owner_ahead and is_standby_ahead:
        return Change.CONFLICT
    if is_standby_ahead:  # An owner's change is protected even if the nodes have never agreed on the file.
        return Change.CONFLICT if owner.is_edited else Change.FORMER_OWNER
    if not _are_related(owner.version, standby.version):
        return Change.UNAGREED if is_owner_ahead else Change.UNKNOWN
    if standby.is_edited:
        return Change.CONFLICT if is_owner_ahead or owner.is_edited else Change.STANDBY
    if not is_owner_ahead:
        return Change.UNKNOWN
    # An edit from the owner's time as a standby may be damage, which must not spread by itself.
    return Change.UNAGREED if owner.is_edited else Change.OWNER


def _is_ahead(vector: Mapping[str, int], other: Mapping[str, int]) -> bool:
    return any(count > other.get(node, 0) for node, count in vector.items())


def _are_related(first: Version, second: Version) -> bool:
    """Return whether two versions descend from a common state, which may be the absence of the file."""
    if (first.is_agreed and second.is_agreed) or not first.vector.keys().isdisjoint(second.vector):
        return True
    return any(
        bool(created.vector) and other.digest == MISSING
        for created, other in ((first, second), (second, first))
    )
