"""The catalogue of a hierarchy's backups in one region, which is derived from the tags of the EBS snapshots.

Invariants:
- A backup is complete only if it covers every mirror of its time, and EBS has finished its snapshots.
- `Catalogue.choose` returns only a complete backup, and never guesses between clusters that share a name.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

import msgspec

from agent.api.reports.backup_view import Backup, BackupState, VerdictKind
from agent.aws import AwsSession
from agent.backups.retention import (
    EARLIER_PASS_FACTOR,
    HOLD,
    KIND_MILLISECONDS,
    MIRROR_COUNT,
    SCHEDULED,
    TESTED,
    Snapshot,
    read_verdict,
    trace_ownership,
)
from agent.backups.volumes import Ec2Snapshots, SnapshotError, configured_volumes
from agent.config.model import Config

UNDO = "undo"  # The value of the tag `HOLD` on a backup of the data that a restore has replaced.


@dataclass(frozen=True, kw_only=True)
class Catalogue:
    """The backups of one hierarchy in one region."""

    hierarchy: str
    cluster: str
    region: str
    backups: list[Backup]  # Newest first.
    snapshots: dict[str, Sequence[Snapshot]]  # By the ID of their backup.
    is_ambiguous: bool = False  # Whether the backups come from several clusters that have the same name.
    mirrors: Collection[str] = ()
    volumes: Collection[str] = ()  # The volumes that identify the cluster.
    # The backups of other volumes: those of this cluster before it was rebuilt, or of another with its name.
    others: list[Backup] = field(default_factory=list)
    other_snapshots: dict[str, Sequence[Snapshot]] = field(default_factory=dict)
    # The tags of mirrors that have restorable snapshots under the cluster's name, but are in no hierarchy.
    unknown_mirrors: Collection[str] = ()

    @property
    def members(self) -> list[Snapshot]:
        """Return the snapshots of all backups, except those of other volumes."""
        return [snapshot for group in self.snapshots.values() for snapshot in group]

    @property
    def note(self) -> str:
        """Return a sentence that names the newest complete backup of other volumes, or "" without one."""
        if not (others := self._complete_others()):
            return ""
        return (
            f"{self.hierarchy} also has backups of other volumes under the name {self.cluster}, from before "
            f"a rebuild or from another cluster; the newest is {others[0].id}"
        )

    def snapshots_of(self, backup: str) -> Sequence[Snapshot]:
        """Return the snapshots of a backup, which may be one of other volumes."""
        return self.snapshots.get(backup) or self.other_snapshots.get(backup, ())

    def choose(self, wanted: str | None = None, *, replaces: bool = False) -> Backup:
        """Return the backup that a set ID or snapshot ID names, or this cluster's newest complete one.

        Raise SnapshotError if that is missing or incomplete, or if the backup `replaces` the data of a
        cluster that seems to have been rebuilt, whose own backups may be those of an empty application.
        """
        hint = "`kage mirror backups` lists the backups"
        subject = f"{self.hierarchy} of the cluster {self.cluster} in {self.region}"
        if wanted is None:
            return self._choose_default(subject, hint, replaces=replaces)
        for backup in (*self.backups, *self.others):
            if wanted in {backup.id, *backup.snapshots.values()}:
                if backup.state != "complete":
                    raise SnapshotError(f"the backup {wanted} cannot be restored: it is {backup.state}", hint)
                return backup
        raise SnapshotError(f"{subject} has no backup {wanted}", hint)

    def _choose_default(self, subject: str, hint: str, *, replaces: bool) -> Backup:
        select = f"select one with --backup; {hint}"
        if self.is_ambiguous:
            text = f"the backups of {subject} come from unrelated volumes, so several clusters have that name"
            raise SnapshotError(f"{text}, or it was rebuilt", "select one with --backup")
        others = self._complete_others()
        if replaces and others and self.backups and others[0].taken_time < self.backups[-1].taken_time:
            raise SnapshotError(f"the newest backup may lack the data that you want: {self.note}", select)
        for backup in self.backups:
            if backup.state == "complete" and not self._is_undo(backup):
                return backup
        text = f"{subject} has no complete backup"
        raise SnapshotError(f"{text}, but {self.note}", select) if others else SnapshotError(text, hint)

    def _complete_others(self) -> list[Backup]:
        """Return the complete backups of other volumes. Those of replaced data, often damaged, come last."""
        return sorted((backup for backup in self.others if backup.state == "complete"), key=self._is_undo)

    def _is_undo(self, backup: Backup) -> bool:
        return any(snapshot.tags.get(HOLD) == UNDO for snapshot in self.snapshots_of(backup.id))


def mirror_tags(config: Config, hierarchy: str) -> list[str]:
    """Return the tags of a hierarchy's mirrors. Raise SnapshotError if it has none."""
    found = mirrored_hierarchies(config)
    if hierarchy not in found:
        hint = f"hierarchies with mirrors: {', '.join(sorted(found)) or 'none'}"
        raise SnapshotError(f"hierarchy {hierarchy} does not exist or has no mirror", hint)
    return found[hierarchy]


def mirrored_hierarchies(config: Config) -> dict[str, list[str]]:
    """Map each hierarchy that has mirrors to their tags."""
    return {
        spec.name: tags
        for spec in config.cluster.hierarchies
        if (tags := [str(resource.tag) for resource in spec.resources if resource.replicated])
    }


async def read_catalogue(
    aws: AwsSession,
    config: Config,
    hierarchy: str,
    *,
    from_cluster: str | None = None,
    volumes: Collection[str] | None = None,
) -> Catalogue:
    """List this cluster's backups of a hierarchy in the session's region. Raise SnapshotError or AwsError.

    With `from_cluster`, list all backups of mirrors with the same tags that bear that cluster's name.
    Otherwise, `volumes` identify this cluster. They default to those in the configuration.
    """
    mirrors, cluster = mirror_tags(config, hierarchy), from_cluster or config.cluster.name
    configured = {tag: set(configured_volumes(config, tag).values()) for tag in mirrors}
    present_tags = {tag for tags in mirrored_hierarchies(config).values() for tag in tags}
    listed = await Ec2Snapshots(aws).list_for_cluster(cluster)
    snapshots = list(_follow_renames(listed, configured, present_tags))
    if from_cluster:
        named = (snapshot for snapshot in snapshots if not snapshot.mirrors.isdisjoint(mirrors))
        newest = {tag: item for item in sorted(named, key=lambda item: item.started) for tag in item.mirrors}
        volumes = {volume for snapshot in newest.values() for volume in snapshot.volumes}
    elif volumes is None:
        volumes = set[str]().union(*configured.values())
    region = await aws.region()
    catalogue = Catalogue(
        hierarchy=hierarchy,
        cluster=cluster,
        region=region,
        backups=[],
        snapshots={},
        mirrors=mirrors,
        volumes=volumes,
        unknown_mirrors={tag for item in snapshots if item.restorable for tag in item.mirrors} - present_tags,
    )
    traced = list(trace_ownership(snapshots, mirrors, volumes))
    # The groups are ordered newest first, so each mirror ends up with the time of its oldest snapshot.
    first_seen = {tag: item.started for group, _ in traced for item in group for tag in item.mirrors}
    for group, foreign in traced:
        backup = _describe(group, catalogue, first_seen)
        backup = msgspec.structs.replace(backup, other_volumes=bool(foreign))
        if foreign and not from_cluster:
            catalogue.others.append(backup)
            catalogue.other_snapshots[backup.id] = group
        else:
            catalogue.backups.append(backup)
            catalogue.snapshots[backup.id] = group
    return replace(catalogue, is_ambiguous=any(backup.other_volumes for backup in catalogue.backups))


def tested_tag(
    *,
    passed: bool,
    kind: VerdictKind | None = None,  # noqa: PT028
    earlier_pass: VerdictKind | None = None,  # noqa: PT028
) -> dict[str, str]:
    """Return the tag that records the result of a test that has just ended."""
    tens = EARLIER_PASS_FACTOR * KIND_MILLISECONDS[earlier_pass] if earlier_pass and not passed else 0
    fraction = f".{tens + KIND_MILLISECONDS[kind]:03}" if kind else ""
    return {TESTED: f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S}{fraction}Z {'passed' if passed else 'failed'}"}


def _follow_renames(
    snapshots: Iterable[Snapshot], configured: Mapping[str, Collection[str]], present_tags: Collection[str]
) -> Iterator[Snapshot]:
    """Yield the snapshots. Replace a tag that no mirror has with that of the mirror on the same volumes."""
    volumes_of = {tag: set(volumes) for tag, volumes in configured.items()}
    for listed in sorted(snapshots, key=lambda item: item.started, reverse=True):
        snapshot = listed
        former = listed.mirrors.difference(present_tags)
        linked = {tag for tag, volumes in volumes_of.items() if not volumes.isdisjoint(listed.volumes)}
        if len(former) == len(renamed := linked - listed.mirrors) == 1:
            tags = dict(zip(renamed, former, strict=True))
            snapshot = replace(listed, mirrors=(listed.mirrors - former) | renamed, former_tags=tags)
        # A rebuilt cluster or one in a second region knows the volumes only from the newer snapshots.
        for tag in snapshot.mirrors.intersection(volumes_of):
            volumes_of[tag] |= snapshot.volumes
        yield snapshot


def _describe(group: Sequence[Snapshot], catalogue: Catalogue, first_seen: Mapping[str, datetime]) -> Backup:
    snapshots = {tag: item.id for tag in catalogue.mirrors for item in group if tag in item.mirrors}
    missing = [tag for tag in catalogue.mirrors if tag not in snapshots]
    if not _predates(group, missing, first_seen):
        missing = []
    verdict = read_verdict(group)
    return Backup(
        id=group[0].set_id or group[0].id,
        hierarchy=catalogue.hierarchy,
        region=catalogue.region,
        taken_time=min(snapshot.started for snapshot in group).timestamp(),
        state=_state(group, {*catalogue.mirrors} - {*missing}),
        snapshots=snapshots,
        scheduled=all(SCHEDULED in snapshot.tags for snapshot in group),
        held=any(HOLD in snapshot.tags for snapshot in group),
        tested_time=verdict.time.timestamp() if verdict else None,
        test_passed=verdict.passed if verdict else None,
        test_kind=verdict.kind if verdict else None,
        missing_mirrors=missing,
        former_tags={tag: former for item in group for tag, former in item.former_tags.items()},
    )


def _predates(group: Sequence[Snapshot], missing: Iterable[str], first_seen: Mapping[str, datetime]) -> bool:
    """Return whether a backup has all mirrors of its time, so that the `missing` ones were added later."""
    first = group[0]
    if MIRROR_COUNT in first.tags:
        return first.tags[MIRROR_COUNT] == str(len({tag for item in group for tag in item.mirrors}))
    # Earlier releases did not record the number. Their sets have at least two snapshots.
    if first.set_id is None and SCHEDULED in first.tags:
        return True
    is_fragment = first.set_id is not None and len(group) == 1
    return not is_fragment and all(first_seen[tag] > first.started for tag in missing if tag in first_seen)


def _state(group: Sequence[Snapshot], mirrors: Collection[str]) -> BackupState:
    states = {snapshot.state for snapshot in group}
    if "error" in states:
        return "failed"
    if "pending" in states:
        return "pending"
    if "archived" in states:
        return "archived"
    covered = {tag for snapshot in group if snapshot.restorable for tag in snapshot.mirrors}
    is_covered = bool(covered) and covered >= set(mirrors)
    return "complete" if is_covered and all(item.restorable for item in group) else "incomplete"
