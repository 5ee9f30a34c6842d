"""One pass of a hierarchy's backup schedule, which the agent runs as a child process.

A pass derives what is due from EC2's list of snapshots, so any node can continue the work of another.

Invariants:
- A pass counts and deletes only the snapshots that the schedule has made for this cluster, and no held one.
- At most one backup and one copy are in progress.
- A failed deletion prevents neither a backup nor a copy, and a failure in the second region no backup.
"""

import asyncio
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.api.reports.backup_view import Backup
from agent.aws import AwsError, AwsSession
from agent.backups.catalogue import Catalogue, read_catalogue
from agent.backups.copies import start_copy
from agent.backups.mirror_snapshot import back_up, mirrors_of, volumes_in_use
from agent.backups.pruning import (
    annotate,
    belongs_to_step,
    delete_expired,
    plan_around_preserved,
    schedule_planner,
)
from agent.backups.retention import HOLD, SCHEDULED, WHOLE, Retention, Snapshot
from agent.backups.service import PassReport, Role, Step, due_time, newest_scheduled, tested_backups
from agent.backups.volumes import Ec2Snapshots, SnapshotError, open_session, resolve_volumes
from agent.config.load import parse
from agent.config.model import Config
from agent.core.ids import HierarchyId
from agent.decoding import convert
from agent.terminal.output import print_json_line
from recovery_kits.registry import kits

MAX_REPORTED = 200  # The newest backups of each region. The agent reads at most 1 MiB of output.
MAX_REPORTED_VERDICTS = 10  # The tested backups that are reported in addition.


class SchedulePass:
    """Takes and copies the backup that is due, and deletes the expired ones, as far as `role` permits."""

    def __init__(self, client: AgentClient, config: Config, hierarchy: str, role: Role) -> None:
        self._client, self._config, self._hierarchy, self._role = client, config, hierarchy, role
        self._schedule, self._report = config.backups[HierarchyId(hierarchy)], PassReport()
        self._mirrors = mirrors_of(client, hierarchy)
        self._volumes = {volume for mirror in self._mirrors for volume in volumes_in_use(config, mirror)}
        self._catalogues = dict[Step, Catalogue]()

    async def run(self) -> PassReport:
        """Do what is due, and return the resulting lists of backups with the error of each step."""
        with open_session(self._config.aws.region) as home, self._recording("backup"):
            local = await self._list(home, "backup")
            if self._role == "lead":
                with self._recording("backup"):
                    await self._take(home, local)
            if region := self._schedule.copy_to:
                with open_session(region) as remote, self._recording("copy"):
                    copies = await self._list(remote, "copy")
                    if self._role != "watch":
                        with self._recording("copy"):
                            await self._copy(remote, local, copies)
                    await self._prune(remote, "copy")
            await self._prune(home, "backup")
        return self._report

    async def _take(self, home: AwsSession, local: Catalogue) -> None:
        if time.time() < due_time(local.backups, self._schedule):
            return
        await self._discard_failed(home, local, "backup")
        await back_up(self._client, self._config, self._mirrors, extra_tags={SCHEDULED: "yes"})
        await self._list(home, "backup")

    async def _copy(self, remote: AwsSession, local: Catalogue, copies: Catalogue) -> None:
        members = self._select_original(local, copies)
        has_discarded = await self._discard_failed(remote, copies, "copy")
        if await start_copy(remote, local.region, members, copies) or has_discarded:
            await self._list(remote, "copy")

    def _select_original(self, local: Catalogue, copies: Catalogue) -> Sequence[Snapshot]:
        """Return the backup to copy: one that is partly copied, the newest, or the newest proved one."""
        complete = [item for item in local.backups if item.is_routine and item.state == "complete"]
        copied = {copy.original for copy in copies.members if copy.state != "error"}
        passed = [item for item in tested_backups(local.backups, self._schedule) if item.test_passed]
        proved = [item for item in passed[:1] if item in complete]
        last = newest_scheduled(copies.backups, "complete")
        wanted = [item for item in complete if last is None or item.taken_time > last.taken_time]
        unfinished = [item for item in (*wanted, *proved) if not copied.issuperset(item.snapshots.values())]
        # EC2's limit on concurrent copies may have admitted only a part of a set.
        candidates = [item for item in unfinished if not copied.isdisjoint(item.snapshots.values())]
        if all(copy.state != "pending" for copy in copies.members if belongs_to_step(copy, "copy")):
            candidates += [item for item in (*complete[:1], *proved) if item in unfinished]
        return local.snapshots[candidates[0].id] if candidates else ()

    async def _discard_failed(self, aws: AwsSession, catalogue: Catalogue, step: Step) -> bool:
        """Delete what EBS or an earlier pass could not finish, and return whether there was anything."""
        unfinished = list[str]()
        for snapshot in catalogue.members:
            if not belongs_to_step(snapshot, step) or snapshot.former_tags:
                continue
            if snapshot.state == "error":
                reason = snapshot.error or "EBS gives no reason"
                self._report.errors[step] = f"{snapshot.id} in {catalogue.region} has failed: {reason}"
                unfinished.append(snapshot.id)
            elif snapshot.state == "completed" and not snapshot.tags.keys() & {WHOLE, HOLD}:
                unfinished.append(snapshot.id)
        await self._delete(aws, step, Retention(unfinished, []))
        return bool(unfinished)

    async def _prune(self, aws: AwsSession, step: Step) -> None:
        """Delete the expired backups unless this node only watches, and report why the others stay."""
        planner = schedule_planner(self._schedule, self._catalogues, step, time.time())
        retention = await plan_around_preserved(Ec2Snapshots(aws), planner)
        deleted = set[str]()
        if self._role != "watch":
            retention = await self._delete(aws, step, retention)
            deleted.update(retention.expired)
        catalogue = self._catalogues[step]
        remaining = [
            backup
            for backup in annotate(catalogue, retention)
            if not all(snapshot.id in deleted for snapshot in catalogue.snapshots[backup.id])
        ]
        self._publish(step, remaining)

    async def _delete(self, aws: AwsSession, step: Step, plan: Retention) -> Retention:
        outcome = await delete_expired(Ec2Snapshots(aws), plan, self._catalogues[step].members)
        for skipped in outcome.skipped:
            if skipped.failed:
                self._report.errors.setdefault(step, f"cannot delete {skipped.snapshot}: {skipped.reason}")
        return outcome

    async def _list(self, aws: AwsSession, step: Step) -> Catalogue:
        catalogue = await read_catalogue(aws, self._config, self._hierarchy, volumes=self._volumes)
        self._catalogues[step] = catalogue
        self._publish(step, catalogue.backups)
        return catalogue

    def _publish(self, step: Step, backups: Sequence[Backup]) -> None:
        # The agent needs the last verdicts to schedule the tests, however old they are.
        tested = islice(tested_backups(backups[MAX_REPORTED:], self._schedule), MAX_REPORTED_VERDICTS)
        self._report.backups[step] = [*backups[:MAX_REPORTED], *tested]

    @contextmanager
    def _recording(self, step: Step) -> Iterator[None]:
        try:
            yield
        except (AwsError, SnapshotError) as error:
            self._report.errors.setdefault(step, str(error))


def main(socket: str, hierarchy: str, role: Role) -> None:
    """Run one pass with the agent's active configuration, and print its report."""
    client = AgentClient(Path(socket))
    try:
        config = parse(client.config().text, Path("the active configuration"), kits(), None)
        report = asyncio.run(SchedulePass(client, resolve_volumes(config, client), hierarchy, role).run())
    except (ApiError, SnapshotError) as error:
        report = PassReport(errors={"backup": str(error)})
    print_json_line(report)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], convert(sys.argv[3], Role))
