"""Retention for `kage mirror snapshot --keep` and the schedule: decide which EBS snapshots to delete.

Names do not identify a cluster, because a staging copy of a configuration has the same names. Volume ids do.
Each snapshot records the volumes that held a replica of its mirror. A volume that was replaced is therefore
still recognised, through a snapshot that also names a current volume.

Invariants:
- A snapshot is deleted only if its volumes link it to this cluster and to no other.
- A set (snapshots of several volumes taken at one instant) is counted and deleted as a unit.
- A backup is deleted only if `keep` newer ones are complete and cover every requested mirror.
- The schedule and `--keep` neither count nor delete each other's snapshots, or any that is held.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import msgspec

CLUSTER, NODE = "kagemusha:cluster", "kagemusha:node"
MIRROR = "kagemusha:mirror"  # The mirror's tag; several, separated by spaces, if they share one volume.
WHOLE = "kagemusha:whole"  # Set to "yes" if the snapshot can be restored.
VOLUMES = "kagemusha:volumes"  # The volumes that hold a replica of the mirror, separated by spaces.
SET = "kagemusha:set"  # The id shared by the snapshots from one CreateSnapshots call.
SCHEDULED = "kagemusha:scheduled"  # Set to "yes" on the snapshots of the schedule and on their copies.
HOLD = "kagemusha:hold"  # Retention spares a backup that has this tag, with any value.
TESTED = "kagemusha:tested"  # The time of the last test and its result, separated by a space.
COPY_OF = "kagemusha:copy-of"  # The id of the original in another region and its time, separated by a space.

OTHER_VOLUMES = "not of this cluster's volumes"
SHARED_VOLUMES = "another cluster may have used the same volume"
OTHER_MIRRORS = "part of a set with other mirrors"
HELD = f"held by the tag {HOLD}"


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """An EBS snapshot that is tagged with the cluster's name."""

    id: str
    volume: str
    started: datetime  # For a copy, the time of its original.
    mirrors: frozenset[str]  # Empty if the command was interrupted before it tagged this member of a set.
    volumes: frozenset[str]  # Contains only `volume` if an earlier release created the snapshot.
    set_id: str | None
    restorable: bool
    state: str = ""  # EC2's state, or "archived".
    error: str = ""  # EC2's reason for the state "error", if it gives one.
    encrypted: bool = False
    original: str | None = None  # The snapshot in another region from which Kagemusha copied this one.
    tags: Mapping[str, str] = field(default_factory=dict, compare=False)

    @classmethod
    def from_ec2(cls, described: Mapping[str, Any]) -> Snapshot:
        """Convert an item of the response to DescribeSnapshots."""
        tags = {tag["Key"]: tag["Value"] for tag in described.get("Tags", ())}
        volume, recorded = described["VolumeId"], frozenset(tags.get(VOLUMES, "").split())
        original, _, taken = tags.get(COPY_OF, "").partition(" ")
        started = parse_time(taken)
        return cls(
            id=described["SnapshotId"],
            volume=volume,
            started=started or described["StartTime"],
            mirrors=frozenset(tags.get(MIRROR, "").split()),
            # A copy of a snapshot may inherit the tags, but has an arbitrary volume id.
            volumes=recorded if started or volume in recorded else frozenset({volume}),
            set_id=tags.get(SET),
            restorable=described["State"] == "completed" and tags.get(WHOLE) == "yes",
            state="archived" if described.get("StorageTier") == "archive" else described["State"],
            error=described.get("StateMessage", ""),
            encrypted=described.get("Encrypted", False),
            original=original if started else None,
            tags=tags,
        )


def parse_time(text: str) -> datetime | None:
    """Return the ISO 8601 time in a tag, or None if the text is not a time with a zone."""
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return None
    return parsed if parsed.tzinfo else None


class SkippedSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot tagged with this cluster and mirror that retention neither counted nor deleted."""

    snapshot: str
    volume: str
    reason: str


@dataclass(frozen=True)
class Retention:
    """A retention plan: the ids of the snapshots to delete, newest first, and the skipped snapshots."""

    expired: list[str]
    skipped: list[SkippedSnapshot]


def _is_manual(snapshot: Snapshot) -> bool:
    return SCHEDULED not in snapshot.tags and snapshot.original is None


def plan_retention(
    snapshots: Iterable[Snapshot],
    mirrors: Collection[str],
    volumes: Collection[str],
    keep: int,
    *,
    applies_to: Callable[[Snapshot], bool] = _is_manual,
) -> Retention:
    """Select for deletion the backups of `mirrors` that are older than the newest `keep` complete ones.

    `volumes` are the volumes that are known to hold a replica of these mirrors in this cluster.
    """
    requested, retention, complete = set(mirrors), Retention([], []), 0
    for backup, foreign in trace_ownership(snapshots, mirrors, volumes):
        if not all(map(applies_to, backup)):
            continue
        covered = {mirror for snapshot in backup for mirror in snapshot.mirrors}
        reason = foreign or ("" if covered <= requested else OTHER_MIRRORS)
        if reason := reason or (HELD if any(HOLD in snapshot.tags for snapshot in backup) else ""):
            retention.skipped.extend(
                SkippedSnapshot(snapshot=snapshot.id, volume=snapshot.volume, reason=reason)
                for snapshot in backup
            )
        elif complete >= keep:
            retention.expired.extend(snapshot.id for snapshot in backup)
        elif covered == requested and all(snapshot.restorable for snapshot in backup):
            complete += 1
    return retention


def trace_ownership(
    snapshots: Iterable[Snapshot], mirrors: Collection[str], volumes: Collection[str]
) -> Iterator[tuple[Sequence[Snapshot], str]]:
    """Yield each backup of `mirrors`, newest first, with the reason why it is not this cluster's, or ""."""
    own, foreign = set(volumes), set[str]()
    for backup in _backups(snapshots):
        covered = {mirror for snapshot in backup for mirror in snapshot.mirrors}
        linked = {volume for snapshot in backup for volume in snapshot.volumes}
        if covered.isdisjoint(mirrors) and (covered or linked.isdisjoint(own)):
            continue
        if linked.isdisjoint(own):
            foreign |= linked
            yield backup, OTHER_VOLUMES
        elif not linked.isdisjoint(foreign):
            yield backup, SHARED_VOLUMES
        else:
            own |= linked
            yield backup, ""


def _backups(snapshots: Iterable[Snapshot]) -> Sequence[Sequence[Snapshot]]:
    """Group the snapshots into sets and single snapshots, newest first."""
    groups = defaultdict[str, list[Snapshot]](list)
    for snapshot in snapshots:
        groups[snapshot.set_id or snapshot.id].append(snapshot)
    return sorted(groups.values(), key=lambda group: min(member.started for member in group), reverse=True)
