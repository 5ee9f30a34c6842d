"""Selects the command of a backup's test, and records the verdict in the tags of its snapshots.

Invariants:
- A verdict is replaced only by that of a test that is at least as strict.
- The verdict of a failed test still tells retention which test the backup had passed.
- A test counts as the schedule's only for a backup of this cluster's volumes.
"""

from agent.api.reports.backup_view import Backup, VerdictKind
from agent.aws import AwsSession
from agent.backups.catalogue import tested_tag
from agent.backups.retention import read_verdict
from agent.backups.volumes import Ec2Snapshots, configured_volumes
from agent.config.model import Config
from agent.core.ids import HierarchyId

_STRICTNESS: tuple[VerdictKind, ...] = ("mount", "command", "schedule")  # Ascending.


def select_command(config: Config, hierarchy: str, given: str | None) -> str | None:
    """Return the command of a test: the one that the operator has given, or else the schedule's."""
    schedule = config.backups.get(HierarchyId(hierarchy))
    return schedule.test_command if given is None and schedule else given


async def record_verdict(
    aws: AwsSession, config: Config, backup: Backup, *, command: str | None, passed: bool
) -> str:
    """Record the result of a test that has run `command`. Raise AwsError.

    Return "", or a sentence for the operator if the verdict of a stricter test stands.
    """
    scheduled = select_command(config, backup.hierarchy, None)
    ec2 = Ec2Snapshots(aws)
    snapshots = sorted({*backup.snapshots.values()})
    # Another node may have tested the backup during the hours that this test has taken.
    members = await ec2.read(snapshots)
    volumes = {volume for tag in backup.snapshots for volume in configured_volumes(config, tag).values()}
    # The schedule of a staging cluster may have a laxer command than that of the backup's own cluster.
    is_scheduled = command == scheduled and any(not volumes.isdisjoint(item.volumes) for item in members)
    kind: VerdictKind = "mount" if not command else "schedule" if is_scheduled else "command"
    earlier_pass = None
    if earlier := read_verdict(members):
        # A verdict of release 0.5.0 may come from the strictest test that the configuration suggests.
        earlier_kind = earlier.kind or ("schedule" if scheduled else "command")
        if _STRICTNESS.index(kind) < _STRICTNESS.index(earlier_kind):
            result = "passed" if earlier.passed else "failed"
            return f"this result is not recorded, because {backup.id} has {result} a stricter test"
        earlier_pass = (earlier.kind or "schedule") if earlier.passed else earlier.earlier_pass
    await ec2.tag(snapshots, tested_tag(passed=passed, kind=kind, earlier_pass=earlier_pass))
    return ""
