"""The checks of `kage doctor` for backups of mirrored data: their permissions, and whether one was tested.

Invariants:
- Every change is only a dry run.
- No finding is worse than a warning, because a fault of the backups does not affect a failover.
"""

import asyncio
from argparse import Namespace
from collections.abc import Awaitable
from itertools import islice
from typing import Any

from agent.api.client import AgentClient
from agent.api.reports import DoctorReport, DoctorView
from agent.aws import AwsError, AwsFault, AwsSession
from agent.backups.catalogue import Catalogue, mirrored_hierarchies, read_catalogue
from agent.backups.policy import TEMPORARY
from agent.backups.retention import CLUSTER, Snapshot
from agent.backups.service import tested_backups
from agent.backups.volumes import (
    Ec2Snapshots,
    SnapshotError,
    configured_volumes,
    open_session,
    resolve_volumes,
)
from agent.cli.setup import doctor
from agent.config.model import Config
from agent.core.ids import HierarchyId
from agent.doctor.checks import COLLECT_TIMEOUT_S
from agent.doctor.contract import DoctorVerdict, ok, warning
from agent.system.manual import page
from recovery_kits.contract import ALWAYS

GROUP = "backups"
PERMISSIONS = "backup-permissions"
TESTS = "backup-tests"
SUMMARIES = {
    PERMISSIONS: "dry runs show that this node may take, delete, copy and restore the backups of its mirrors",
    TESTS: "a backup has passed a test, which alone proves the access to KMS keys and to attached volumes",
}


def show_doctor(options: Namespace) -> int:
    """Run `kage doctor`, including the checks of backups."""

    def extend(config: Config, report: DoctorReport) -> None:
        asyncio.run(check_backups(resolve_volumes(config, AgentClient(options.socket)), report))

    return doctor.show_doctor(options, extend)


async def check_backups(config: Config, report: DoctorReport) -> None:
    """Add the findings for each of the node's hierarchies that has a schedule, or mirrors on EBS volumes."""
    node = report.node
    own = {spec.name for spec in config.cluster.hierarchies if node in spec.nodes}
    for name, tags in mirrored_hierarchies(config).items():
        if all(node in configured_volumes(config, tag) for tag in tags):
            try:
                with open_session(config.aws.region) as aws:
                    async with asyncio.timeout(COLLECT_TIMEOUT_S):
                        await _HierarchyCheck(aws, config, name, report).run()
            except TimeoutError:
                text = f"AWS did not respond within {COLLECT_TIMEOUT_S:g} s about the backups of {name}"
                _add(report, PERMISSIONS, warning(text, "repeat the check"))
        elif name in own and name in config.backups:
            text = f"the disks of {name} on {node} are not known to be EBS volumes"
            _add(report, PERMISSIONS, warning(text, "name each disk by its link in /dev/disk/by-id"))


def _add(report: DoctorReport, check: str, verdict: DoctorVerdict) -> None:
    outcome = verdict.outcome.value
    row = DoctorView(group=GROUP, check=check, outcome=outcome, text=verdict.text, remedy=verdict.remedy)
    report.rows.append(row)


class _HierarchyCheck:
    """The checks of one hierarchy."""

    def __init__(self, aws: AwsSession, config: Config, name: str, report: DoctorReport) -> None:
        self._aws = aws
        self._config = config
        self._name = name
        self._report = report
        self._schedule = config.backups.get(HierarchyId(name))
        self._region = self._schedule.copy_to if self._schedule else None
        self._tags = {CLUSTER: config.cluster.name}

    async def run(self) -> None:
        catalogue = None
        try:
            catalogue = await read_catalogue(self._aws, self._config, self._name)
        except AwsError as error:
            if self._schedule:
                self._add_error("list the backups", error)
        if not self._schedule and not (catalogue and catalogue.backups):
            self._report.notes.append(
                f"{self._name} has no backup schedule, and a mirror also replicates mistakes. "
                f"{page('docs/how-to/back-up-data.md')} describes backups."
            )
        elif catalogue:
            if self._region == catalogue.region and not self._config.aws.region:  # Else the file has a note.
                self._report.notes.append(
                    f"the backups of {self._name} cannot be copied to {self._region}, because the cluster "
                    "itself is in this region. Set copy_to to another region."
                )
            await self._check_permissions(catalogue)
            _add(self._report, TESTS, self._judge_tests(catalogue))

    async def _check_permissions(self, catalogue: Catalogue) -> None:
        await self._try("take a backup", self._snapshot_every_node(catalogue))
        complete = (item for item in (*catalogue.backups, *catalogue.others) if item.state == "complete")
        if (backup := next(complete, None)) is None:
            text = f"{self._name} has no complete backup with which to check a copy and a restore"
            _add(self._report, PERMISSIONS, warning(text, "repeat the check after the first backup"))
            return
        snapshot = catalogue.snapshots_of(backup.id)[0]
        await self._try("delete a backup", Ec2Snapshots(self._aws, dry_run=True).delete(snapshot.id))
        if self._region:
            with open_session(self._region) as remote:
                copy = Ec2Snapshots(remote, dry_run=True).copy(catalogue.region, snapshot.id, self._tags)
                await self._try(f"copy a backup to {self._region}", copy)
        await self._try("restore a backup", self._create_volume(snapshot))

    async def _snapshot_every_node(self, catalogue: Catalogue) -> None:
        """Dry-run a backup of each node's volumes, because the owner may choose any replica."""
        by_mirror = [configured_volumes(self._config, tag) for tag in catalogue.mirrors]
        for node in sorted(set(by_mirror[0]).intersection(*by_mirror)):
            volumes = {by_node[node] for by_node in by_mirror}
            try:
                await Ec2Snapshots(self._aws, dry_run=True).create(volumes, "a dry run", self._tags)
            except AwsError as error:
                if not _is_permitted(error):
                    raise

    async def _create_volume(self, snapshot: Snapshot) -> None:
        tags = [{"Key": key, "Value": value} for key, value in {**self._tags, TEMPORARY: "test"}.items()]
        encryption: dict[str, Any] = {"Encrypted": True} if snapshot.encrypted else {}
        await self._aws.ec2(
            "create_volume",
            authority=ALWAYS,
            DryRun=True,
            SnapshotId=snapshot.id,
            AvailabilityZone=(await self._aws.identity()).availability_zone,
            VolumeType="gp3",
            TagSpecifications=[{"ResourceType": "volume", "Tags": tags}],
            **encryption,
        )

    async def _try(self, action: str, dry_run: Awaitable[object]) -> None:
        try:
            await dry_run
        except (AwsError, SnapshotError) as error:
            if not _is_permitted(error):
                self._add_error(action, error)
                return
        _add(self._report, PERMISSIONS, ok(f"{self._name}: this node may {action}"))

    def _add_error(self, action: str, error: AwsError | SnapshotError) -> None:
        if isinstance(error, AwsError) and error.kind is AwsFault.AUTH:
            option = f"--copy-backups-to {self._region}" if self._region else "--with-backups"
            remedy = error.unless_scp(f"repeat `kage aws setup` with {option}, or apply Terraform again")
            verdict = warning(f"{self._name}: this node may not {action}: {error}", remedy)
        else:
            remedy = error.hint if isinstance(error, SnapshotError) else "repeat the check"
            verdict = warning(f"{self._name}: it is unknown whether this node may {action}: {error}", remedy)
        _add(self._report, PERMISSIONS, verdict)

    def _judge_tests(self, catalogue: Catalogue) -> DoctorVerdict:
        command = f"run `kage mirror restore {self._name} --test` on a standby"
        tested = [backup for backup in catalogue.backups if backup.tested_time]
        if not tested:
            is_planned = self._schedule and self._schedule.test_every_ms
            remedy = command if is_planned else f"{command}, and set test_every in the backup table"
            return warning(f"no backup of {self._name} has ever been tested", remedy)
        # A laxer test of a newer backup does not end the schedule's alarm, so it hides no failure here.
        by_schedule = islice(tested_backups(tested, self._schedule), 1) if self._schedule else ()
        for backup in (tested[0], *by_schedule):
            if not backup.test_passed:
                text = f"the backup {backup.id} of {self._name} has failed its test"
                retest = f"kage mirror restore {self._name} --test --backup {backup.id}"
                return warning(text, f"to see why, run `{retest}` on a standby")
        return ok(f"the backup {tested[0].id} of {self._name} has passed its test")


def _is_permitted(error: Exception) -> bool:
    return isinstance(error, AwsError) and error.code == "DryRunOperation"
