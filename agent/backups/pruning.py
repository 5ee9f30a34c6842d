"""Supplies the inputs of retention, and deletes the snapshots that it selects.

Invariants:
- A deletion that fails prevents only those of the same backup, unless EC2 has stopped responding.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

import msgspec

from agent.api.reports.backup_view import Backup, KeepReason
from agent.aws import AwsError, AwsFault
from agent.backups.catalogue import Catalogue
from agent.backups.retention import (
    SCHEDULED,
    Circumstances,
    Retention,
    SkippedSnapshot,
    Snapshot,
    plan_retention,
)
from agent.backups.service import Step, next_test_from
from agent.backups.volumes import Ec2Snapshots
from agent.config.tables import BackupTable
from agent.config.toml.durations import DAY_MS

Planner = Callable[[Mapping[str, KeepReason]], Retention]  # It receives the locked and the used snapshots.


def belongs_to_step(snapshot: Snapshot, step: Step) -> bool:
    """Return whether the schedule has made a snapshot as a backup, or as a copy."""
    return SCHEDULED in snapshot.tags and (snapshot.original is not None) == (step == "copy")


def schedule_planner(
    schedule: BackupTable, catalogues: Mapping[Step, Catalogue], step: Step, now: float
) -> Planner:
    """Return the retention of one region. `catalogues` lacks the copies if their region has not responded."""
    own = catalogues[step]
    other = catalogues.get("backup" if step == "copy" else "copy")
    circumstances = Circumstances(
        now=now,
        min_age_s=schedule.keep_days * DAY_MS / 1_000,
        has_test_command=bool(schedule.test_command),
        tests_from=next_test_from(catalogues["backup"].backups, schedule),
        counterparts=other.members if other else None if schedule.copy_to else (),
    )
    return lambda preserved: plan_retention(
        own.members,
        own.mirrors,
        own.volumes,
        schedule.keep_copies if step == "copy" else schedule.keep,
        applies_to=lambda snapshot: belongs_to_step(snapshot, step),
        circumstances=replace(circumstances, preserved=preserved),
    )


async def plan_around_preserved(ec2: Ec2Snapshots, planner: Planner) -> Retention:
    """Return a plan that spares every backup of which an administrator has preserved a snapshot."""
    retention = planner({})
    if retention.expired and (preserved := await ec2.find_preserved(retention.expired)):
        return planner(preserved)
    return retention


async def delete_expired(ec2: Ec2Snapshots, plan: Retention, snapshots: Iterable[Snapshot]) -> Retention:
    """Carry out a plan, and return its outcome, in which `expired` has only what was deleted."""
    outcome = Retention([], list(plan.skipped), dict(plan.kept))
    by_id = {snapshot.id: snapshot for snapshot in snapshots}
    errors = dict[str, AwsError]()  # By backup.
    outage = None
    # The oldest goes first, because newer snapshots link it to this cluster.
    for snapshot in (by_id[name] for name in reversed(plan.expired)):
        backup = snapshot.set_id or snapshot.id
        if (error := errors.get(backup, outage)) is None:
            try:
                await ec2.delete(snapshot.id)
            except AwsError as failure:
                error = errors[backup] = failure
                outage = failure if failure.kind is AwsFault.NETWORK else None
        if error is None:
            outcome.expired.insert(0, snapshot.id)
        elif reason := _explain_refusal(error):
            outcome.spare([snapshot], reason)
        else:
            outcome.kept[snapshot.id] = "expired"
            outcome.skipped.append(
                SkippedSnapshot(snapshot=snapshot.id, volume=snapshot.volume, reason=str(error), failed=True)
            )
    return outcome


def _explain_refusal(error: AwsError) -> KeepReason | None:
    if error.code == "InvalidSnapshot.InUse":
        return "in-use"
    return "locked" if "Locked" in error.code else None


def annotate(catalogue: Catalogue, retention: Retention) -> list[Backup]:
    """Return the backups of a catalogue, each with the reason why it exists in addition to `keep`."""
    reasons: dict[str, KeepReason] = dict.fromkeys(retention.expired, "expired")
    reasons |= retention.kept
    return [
        msgspec.structs.replace(backup, kept_because=reasons.get(catalogue.snapshots[backup.id][0].id))
        for backup in catalogue.backups
    ]
