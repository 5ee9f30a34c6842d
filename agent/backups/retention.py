"""Retention for `kage mirror snapshot --keep` and the schedule: decide which EBS snapshots to delete.

Names do not identify a cluster, because a staging copy of a configuration has the same names. Volume ids do.
Each snapshot records the volumes that held a replica of its mirror. A volume that was replaced is therefore
still recognised, through a snapshot that also names a current volume.

Invariants:
- A snapshot is deleted only if its volumes link it to this cluster and to no other.
- A set (snapshots of several volumes taken at one instant) is counted and deleted as a unit.
- A backup is deleted only if `keep` newer ones are complete and cover every requested mirror.
- The schedule and `--keep` neither count nor delete each other's snapshots, or any that is held or archived.
- A backup that has passed a test stays until a newer one has passed a test that is at least as strict. A
  later failure does not end that, because it may be due to the test, but the backup then displaces no other.
- A copy has the verdict of its original. Both stay until the copy of a newer such backup is complete.
- A backup of a stopped application never displaces one of the running application.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple

import msgspec

from agent.api.reports.backup_view import KeepReason, VerdictKind

CLUSTER, NODE = "kagemusha:cluster", "kagemusha:node"
MIRROR = "kagemusha:mirror"  # The mirror's tag; several, separated by spaces, if they share one volume.
WHOLE = "kagemusha:whole"  # Set to "yes" if the snapshot can be restored.
VOLUMES = "kagemusha:volumes"  # The volumes that hold a replica of the mirror, separated by spaces.
SET = "kagemusha:set"  # The id shared by the snapshots from one CreateSnapshots call.
SCHEDULED = "kagemusha:scheduled"  # Set to "yes" on the snapshots of the schedule and on their copies.
HOLD = "kagemusha:hold"  # Retention spares a backup that has this tag, with any value.
TESTED = "kagemusha:tested"  # The time of the last test and its result, separated by a space.
STOPPED = "kagemusha:stopped"  # Set to "yes" if a resource of the hierarchy was not running.
MIRROR_COUNT = "kagemusha:mirror-count"  # The number of mirrors that the hierarchy had.
COPY_OF = "kagemusha:copy-of"  # The id of the original in another region and its time, separated by a space.

OTHER_VOLUMES = "not of this cluster's volumes"
SHARED_VOLUMES = "another cluster may have used the same volume"
OTHER_MIRRORS = "part of a set with other mirrors"
HELD = f"held by the tag {HOLD}"
REASONS: Mapping[KeepReason, str] = {
    "held": HELD,
    "archived": "archived in EBS",
    "locked": "locked in EBS",
    "in-use": "in use by an AMI",
    "proved": "the newest to have passed its test",
    "proved-pair": "the last to have passed its test and been copied",
    "testing": "a test of it may be running",
    "copying": "its copy is unfinished",
    "young": "younger than keep_days",
    "stopped": "newer backups are of a stopped application",
    "link": "links an older backup to the present volumes",
    "former-tag": "taken before the mirror was renamed",
    "other-mirrors": OTHER_MIRRORS,
    "expired": "expired, but not deleted yet",
}
# The milliseconds of the time in `TESTED` give the kind of the test, because a role may write no other key
# on the backups of another cluster.
KIND_MILLISECONDS: Mapping[VerdictKind, int] = {"mount": 1, "command": 2, "schedule": 3}
EARLIER_PASS_FACTOR = 10  # After a failure, the tens give the kind of the test that the backup had passed.
TEST_WINDOW_S = 8 * 3_600.0  # A scheduled test begins with the newest backup, and ends within seven hours.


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
    returns_to_archive: bool = False  # Whether it has left the archive only temporarily.
    original: str | None = None  # The snapshot in another region from which Kagemusha copied this one.
    tags: Mapping[str, str] = field(default_factory=dict, compare=False)
    # The catalogue replaces the tags of renamed mirrors in `mirrors`, and records the former ones here.
    former_tags: Mapping[str, str] = field(default_factory=dict, compare=False)

    @classmethod
    def from_ec2(cls, described: Mapping[str, Any]) -> Snapshot:
        """Convert an item of the response to DescribeSnapshots."""
        tags = {tag["Key"]: tag["Value"] for tag in described.get("Tags", ())}
        volume, recorded = described["VolumeId"], frozenset(tags.get(VOLUMES, "").split())
        original, _, taken = tags.get(COPY_OF, "").partition(" ")
        started = parse_time(taken)
        state = "archived" if described.get("StorageTier") == "archive" else described["State"]
        return cls(
            id=described["SnapshotId"],
            volume=volume,
            started=started or described["StartTime"],
            mirrors=frozenset(tags.get(MIRROR, "").split()),
            # A copy of a snapshot may inherit the tags, but has an arbitrary volume id.
            volumes=recorded if started or volume in recorded else frozenset({volume}),
            set_id=tags.get(SET),
            restorable=state == "completed" and tags.get(WHOLE) == "yes",
            state=state,
            error=described.get("StateMessage", ""),
            encrypted=described.get("Encrypted", False),
            returns_to_archive="RestoreExpiryTime" in described,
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


class Verdict(NamedTuple):
    """The recorded result of a backup's test."""

    time: datetime
    passed: bool
    kind: VerdictKind | None  # Release 0.5.0 did not record it.
    earlier_pass: VerdictKind | None = None  # The kind of the test that it had passed before it failed one.


def read_verdict(backup: Iterable[Snapshot]) -> Verdict | None:
    """Return the newest verdict in the tags of a backup's snapshots, or None if they have no valid one."""
    text, _, result = max((snapshot.tags.get(TESTED, "") for snapshot in backup), default="").partition(" ")
    if (tested := parse_time(text)) is None:
        return None
    kinds = {milliseconds: kind for kind, milliseconds in KIND_MILLISECONDS.items()}
    earlier, last = divmod(tested.microsecond // 1_000, EARLIER_PASS_FACTOR)
    return Verdict(tested.replace(microsecond=0), result == "passed", kinds.get(last), kinds.get(earlier))


class SkippedSnapshot(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A snapshot tagged with this cluster and mirror that retention neither counted nor deleted."""

    snapshot: str
    volume: str
    reason: str
    failed: bool = False  # Whether its deletion has failed, although no administrator has preserved it.


@dataclass(frozen=True)
class Retention:
    """A retention plan: the ids of the snapshots to delete, newest first, and the skipped snapshots."""

    expired: list[str]
    skipped: list[SkippedSnapshot]
    kept: dict[str, KeepReason] = field(default_factory=dict, compare=False)  # By skipped own snapshot.

    def spare(self, backup: Iterable[Snapshot], reason: KeepReason) -> None:
        """Record why a backup stays."""
        for snapshot in backup:
            self.kept[snapshot.id] = reason
            self.skipped.append(
                SkippedSnapshot(snapshot=snapshot.id, volume=snapshot.volume, reason=REASONS[reason])
            )


@dataclass(frozen=True, kw_only=True)
class Circumstances:
    """The inputs of retention other than the snapshots of the region and their number."""

    now: float = math.inf
    min_age_s: float = 0.0
    has_test_command: bool = False
    tests_from: float = math.inf  # The schedule tests a backup that was taken at this time or later.
    # The copies of the snapshots, or the originals of copies. None if the second region has not responded.
    counterparts: Sequence[Snapshot] | None = ()
    preserved: Mapping[str, KeepReason] = field(default_factory=dict)  # By locked or used snapshot.


def _is_manual(snapshot: Snapshot) -> bool:
    return SCHEDULED not in snapshot.tags and snapshot.original is None


def plan_retention(
    snapshots: Iterable[Snapshot],
    mirrors: Collection[str],
    volumes: Collection[str],
    keep: int,
    *,
    applies_to: Callable[[Snapshot], bool] = _is_manual,
    circumstances: Circumstances | None = None,
) -> Retention:
    """Select for deletion the backups of `mirrors` that newer ones have made redundant.

    `volumes` are the volumes that are known to hold a replica of these mirrors in this cluster.
    """
    requested = set(mirrors)
    retention = Retention([], [])
    successors = _Successors(keep, circumstances or Circumstances())
    own = list[tuple[Sequence[Snapshot], bool]]()  # Each backup, and whether it has expired.
    for backup, foreign in trace_ownership(snapshots, mirrors, volumes):
        covered = {mirror for snapshot in backup for mirror in snapshot.mirrors}
        reason: KeepReason | None = None
        if foreign:
            retention.skipped.extend(
                SkippedSnapshot(snapshot=snapshot.id, volume=snapshot.volume, reason=foreign)
                for snapshot in (backup if all(map(applies_to, backup)) else ())
            )
            continue
        if all(map(applies_to, backup)):
            reason = _find_exemption(backup) if covered <= requested else "other-mirrors"
            if reason is None:
                is_complete = covered == requested and all(snapshot.restorable for snapshot in backup)
                reason = successors.judge(backup, is_complete=is_complete)
        if reason is not None and reason != "expired":
            retention.spare(backup, reason)
        own.append((backup, reason == "expired"))
    links = _find_links(own, volumes)
    for index, (backup, is_expired) in enumerate(own):
        if index in links:
            retention.spare(backup, "link")
        elif is_expired:
            retention.expired.extend(snapshot.id for snapshot in backup)
    return retention


def _find_exemption(backup: Sequence[Snapshot]) -> KeepReason | None:
    """Return why a backup is neither counted nor deleted, whatever its age."""
    if any(HOLD in snapshot.tags for snapshot in backup):
        return "held"
    if any(snapshot.state == "archived" or snapshot.returns_to_archive for snapshot in backup):
        return "archived"
    # The volume may have been wiped and given to an unrelated mirror, so a rename is only an inference.
    return "former-tag" if any(snapshot.former_tags for snapshot in backup) else None


class _Successors:
    """The evidence that the newer backups provide against an older one. Backups arrive newest first."""

    def __init__(self, keep: int, circumstances: Circumstances) -> None:
        self._keep = keep
        self._facts = circumstances
        counterparts = circumstances.counterparts or ()
        self._originals = {snapshot.id: snapshot for snapshot in counterparts}
        self._copies = {item.original: item for item in counterparts if item.state != "error"}
        # The last part of each key tells whether backups of a stopped application are included.
        self._complete = Counter[bool]()
        self._strictest = Counter[tuple[KeepReason, bool]]()
        self._superseded_time = math.inf  # When the next newer complete backup was taken.

    def judge(self, backup: Sequence[Snapshot], *, is_complete: bool) -> KeepReason | None:
        """Return None for a backup within `keep`, and otherwise why it stays or that it has expired."""
        is_stopped = any(STOPPED in snapshot.tags for snapshot in backup)
        reason: KeepReason | None = None
        if self._complete[True] >= self._keep:
            reasons = list(self._find_reasons(backup, is_stopped=is_stopped))
            reason = reasons[0] if reasons else "expired"
        if is_complete:
            self._superseded_time = _taken_time(backup)
            proofs = self._rate_proofs(backup, despite_failure=False)
            for with_stopped in {True, is_stopped}:
                self._complete[with_stopped] += 1
                for proof, strictness in proofs.items():
                    key = (proof, with_stopped)
                    self._strictest[key] = max(self._strictest[key], strictness)
        return reason

    def _find_reasons(self, backup: Sequence[Snapshot], *, is_stopped: bool) -> Iterator[KeepReason]:
        facts = self._facts
        proofs = self._rate_proofs(backup, despite_failure=True)
        taken = _taken_time(backup)
        for proof, strictness in proofs.items():
            if strictness > self._strictest[proof, is_stopped]:
                yield proof
        if facts.counterparts is None and proofs["proved"]:
            yield "proved-pair"  # Any of these backups may be the evidence for the last proved copy.
        if self._complete[is_stopped] < self._keep:
            yield "stopped"
        if facts.now - taken < facts.min_age_s:
            yield "young"
        copies = [self._copies[item.id] for item in backup if item.id in self._copies]
        if 0 < len(copies) < len(backup) or any(copy.state == "pending" for copy in copies):
            yield "copying"
        if taken >= facts.tests_from and facts.now - self._superseded_time < TEST_WINDOW_S:
            yield "testing"
        yield from (facts.preserved[item.id] for item in backup if item.id in facts.preserved)

    def _rate_proofs(self, backup: Sequence[Snapshot], *, despite_failure: bool) -> dict[KeepReason, int]:
        """Return the strictness of the test that the backup has passed, alone and as a part of a pair."""
        if backup[0].original is None:
            paired = backup if self._is_copied(backup) else ()
        else:
            paired = [self._originals[item.original] for item in backup if item.original in self._originals]
        return {
            "proved": self._rate(backup, despite_failure=despite_failure),
            "proved-pair": self._rate(paired, despite_failure=despite_failure),
        }

    def _rate(self, backup: Sequence[Snapshot], *, despite_failure: bool) -> int:
        verdict = read_verdict(backup)
        if verdict is None or not (verdict.passed or (despite_failure and verdict.earlier_pass)):
            return 0
        kind = verdict.kind if verdict.passed else verdict.earlier_pass
        if self._facts.has_test_command:
            return {"mount": 1, "command": 2, None: 3, "schedule": 4}[kind]
        return 2 if kind == "command" else 1  # The schedule's own tests must be able to displace it.

    def _is_copied(self, backup: Sequence[Snapshot]) -> bool:
        return all(item.id in self._copies and self._copies[item.id].restorable for item in backup)


def _taken_time(backup: Iterable[Snapshot]) -> float:
    return min(snapshot.started for snapshot in backup).timestamp()


def _find_links(own: Sequence[tuple[Sequence[Snapshot], bool]], volumes: Collection[str]) -> set[int]:
    """Return the indexes of the expired backups without which an older one that stays would seem foreign."""
    linked = [{volume for snapshot in backup for volume in snapshot.volumes} for backup, _ in own]
    first_seen = dict.fromkeys(volumes, -1)  # The index of the newest backup that names each volume.
    for index, names in enumerate(linked):
        for volume in names:
            first_seen.setdefault(volume, index)
    known = set(volumes)
    links = set[int]()
    for index, (_, is_expired) in enumerate(own):
        if is_expired:
            continue
        chain = [index]
        while linked[chain[-1]].isdisjoint(known):
            chain.append(min(first_seen[volume] for volume in linked[chain[-1]]))
        links.update(chain[1:])
        known.update(*(linked[member] for member in chain))
    return links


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
