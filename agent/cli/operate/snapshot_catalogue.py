"""The catalogue of a hierarchy's backups in one region, which is derived from the tags of the EBS snapshots.

Invariants:
- A backup is complete only if it covers every mirror, and EBS has finished all of its snapshots.
- `Catalogue.choose` returns only a complete backup, and never guesses between clusters that share a name.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from agent.aws import AwsSession
from agent.cli.operate.snapshot_retention import (
    HOLD,
    SCHEDULED,
    TESTED,
    Snapshot,
    parse_time,
    trace_ownership,
)
from agent.cli.operate.snapshot_volumes import Ec2Snapshots, SnapshotError, configured_volumes
from agent.config.model import Config
from agent.system.backup_view import Backup, BackupState


@dataclass(frozen=True, kw_only=True)
class Catalogue:
    """The backups of one hierarchy in one region."""

    hierarchy: str
    cluster: str
    region: str
    backups: list[Backup]  # Newest first.
    snapshots: dict[str, Sequence[Snapshot]]  # By the ID of their backup.
    is_ambiguous: bool = False  # Whether the backups come from several clusters that have the same name.

    @property
    def members(self) -> list[Snapshot]:
        """Return the snapshots of all backups."""
        return [snapshot for group in self.snapshots.values() for snapshot in group]

    def choose(self, wanted: str | None = None) -> Backup:
        """Return the backup that a set ID or snapshot ID names, or the newest complete one.

        Raise SnapshotError if that is missing or incomplete.
        """
        hint = "`kage mirror backups` lists the backups, and with --from-cluster those of other volumes"
        subject = f"{self.hierarchy} of the cluster {self.cluster} in {self.region}"
        if wanted is None and self.is_ambiguous:
            text = f"the backups of {subject} come from unrelated volumes, so several clusters have that name"
            raise SnapshotError(text, "select one with --backup")
        for backup in self.backups:
            if wanted in {None, backup.id, *backup.snapshots.values()} and backup.state == "complete":
                return backup
            if wanted in {backup.id, *backup.snapshots.values()}:
                raise SnapshotError(f"the backup {wanted} cannot be restored: it is {backup.state}", hint)
        raise SnapshotError(f"{subject} has no {f'backup {wanted}' if wanted else 'complete backup'}", hint)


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
    snapshots = await Ec2Snapshots(aws).list_for_cluster(cluster)
    if from_cluster:
        named = (snapshot for snapshot in snapshots if not snapshot.mirrors.isdisjoint(mirrors))
        newest = {tag: item for item in sorted(named, key=lambda item: item.started) for tag in item.mirrors}
        volumes = {volume for snapshot in newest.values() for volume in snapshot.volumes}
    elif volumes is None:
        volumes = {volume for tag in mirrors for volume in configured_volumes(config, tag).values()}
    traced = list(trace_ownership(snapshots, mirrors, volumes))
    groups = {
        group[0].set_id or group[0].id: group for group, foreign in traced if from_cluster or not foreign
    }
    region = await aws.region()
    return Catalogue(
        hierarchy=hierarchy,
        cluster=cluster,
        region=region,
        backups=[_describe(group, mirrors, hierarchy, region) for group in groups.values()],
        snapshots=groups,
        is_ambiguous=bool(from_cluster) and any(foreign for _, foreign in traced),
    )


def tested_tag(*, passed: bool) -> dict[str, str]:
    """Return the tag that records the result of a test that has just ended."""
    return {TESTED: f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {'passed' if passed else 'failed'}"}


def _describe(group: Sequence[Snapshot], mirrors: Collection[str], hierarchy: str, region: str) -> Backup:
    tested, _, result = max(snapshot.tags.get(TESTED, "") for snapshot in group).partition(" ")
    tested_at = parse_time(tested)
    return Backup(
        id=group[0].set_id or group[0].id,
        hierarchy=hierarchy,
        region=region,
        taken_time=min(snapshot.started for snapshot in group).timestamp(),
        state=_state(group, mirrors),
        snapshots={tag: snapshot.id for tag in mirrors for snapshot in group if tag in snapshot.mirrors},
        scheduled=all(SCHEDULED in snapshot.tags for snapshot in group),
        held=any(HOLD in snapshot.tags for snapshot in group),
        tested_time=tested_at.timestamp() if tested_at else None,
        test_passed=result == "passed" if tested_at else None,
    )


def _state(group: Sequence[Snapshot], mirrors: Collection[str]) -> BackupState:
    states = {snapshot.state for snapshot in group}
    if "error" in states:
        return "failed"
    if "pending" in states:
        return "pending"
    if "archived" in states:
        return "archived"
    covered = {tag for snapshot in group if snapshot.restorable for tag in snapshot.mirrors}
    return "complete" if covered >= set(mirrors) and all(item.restorable for item in group) else "incomplete"
