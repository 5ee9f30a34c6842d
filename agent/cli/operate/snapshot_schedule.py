"""One pass of a hierarchy's backup schedule, which the agent runs as a child process.

A pass derives what is due from EC2's list of snapshots, so any node can continue the work of another.

Invariants:
- A pass counts and deletes only the snapshots that the schedule has made for this cluster, and no held one.
- At most one backup and one copy are in progress. Retention spares the original of that copy as long as the
  second region responds, and the last backup that has passed its test as long as newer ones fail theirs.
- A failure in the second region affects neither the backups nor their retention.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.errors import ApiError
from agent.aws import AwsError, AwsSession
from agent.cli.operate.mirror_snapshot import back_up, mirrors_of, volumes_in_use
from agent.cli.operate.snapshot_catalogue import Catalogue, read_catalogue
from agent.cli.operate.snapshot_copies import start_copy
from agent.cli.operate.snapshot_retention import HOLD, SCHEDULED, WHOLE, Snapshot, plan_retention
from agent.cli.operate.snapshot_volumes import Ec2Snapshots, SnapshotError, open_session
from agent.cli.ui.terminal import print_json_line
from agent.config.load import parse
from agent.config.model import Config
from agent.core.ids import HierarchyId
from agent.decoding import convert
from agent.services.backups import PassReport, Role, Step, due_time
from recovery_kits.registry import kits

MAX_REPORTED = 200  # The newest backups of each region. The agent reads at most 1 MiB of output.


class SchedulePass:
    """Takes and copies the backup that is due, and deletes the expired ones, as far as `role` permits."""

    def __init__(self, client: AgentClient, config: Config, hierarchy: str, role: Role) -> None:
        self._client, self._config, self._hierarchy, self._role = client, config, hierarchy, role
        self._schedule, self._report = config.backups[HierarchyId(hierarchy)], PassReport()
        self._mirrors = mirrors_of(client, hierarchy)
        self._volumes = {volume for mirror in self._mirrors for volume in volumes_in_use(config, mirror)}
        self._spared = set[str]()  # The originals of the copy in progress.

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
                        await self._copy(remote, local, copies)
            if self._role != "watch":
                await self._prune(home, local, "backup", self._schedule.keep)
        return self._report

    async def _take(self, home: AwsSession, local: Catalogue) -> None:
        if time.time() < due_time(local.backups, self._schedule):
            return
        await self._discard_failed(home, local, "backup")
        await back_up(self._client, self._config, self._mirrors, extra_tags={SCHEDULED: "yes"})
        await self._list(home, "backup")

    async def _copy(self, remote: AwsSession, local: Catalogue, copies: Catalogue) -> None:
        await self._prune(remote, copies, "copy", self._schedule.keep_copies)
        complete = [item for item in local.backups if item.scheduled and item.state == "complete"]
        last = next((item for item in copies.backups if item.scheduled), None)
        if last and last.state in {"pending", "incomplete"}:  # A part of its set may not have started yet.
            original = copies.snapshots[last.id][0].original
            unfinished = [item for item in complete if original in item.snapshots.values()]
            complete = unfinished if unfinished or last.state == "pending" else complete
        members = local.snapshots[complete[0].id] if complete else ()
        self._spared = {snapshot.id for snapshot in members}
        await self._discard_failed(remote, copies, "copy")
        if await start_copy(remote, local.region, members, copies):
            await self._list(remote, "copy")

    async def _discard_failed(self, aws: AwsSession, catalogue: Catalogue, step: Step) -> None:
        """Delete the snapshots that EBS or an earlier pass could not finish, and report the former."""
        for snapshot in self._own(catalogue, step):
            if snapshot.state == "error":
                reason = snapshot.error or "EBS gives no reason"
                self._report.errors[step] = f"{snapshot.id} in {catalogue.region} has failed: {reason}"
                await Ec2Snapshots(aws).delete(snapshot.id)
            elif snapshot.state == "completed" and not snapshot.tags.keys() & {WHOLE, HOLD}:
                await Ec2Snapshots(aws).delete(snapshot.id)

    async def _prune(self, aws: AwsSession, catalogue: Catalogue, step: Step, keep: int) -> None:
        tags, own = [mirror.tag for mirror in self._mirrors], self._own(catalogue, step)
        retention = plan_retention(catalogue.members, tags, self._volumes, keep, applies_to=own.__contains__)
        tested = [item for item in catalogue.backups if item.scheduled and item.tested_time]
        passed = [item for item in tested if item.test_passed and not tested[0].test_passed]
        spared = self._spared.union(*(item.snapshots.values() for item in passed[:1]))
        expired = [snapshot for snapshot in reversed(retention.expired) if snapshot not in spared]
        for snapshot in expired:  # The oldest goes first, because newer ones link it to this cluster.
            await Ec2Snapshots(aws).delete(snapshot)
        if expired:
            await self._list(aws, step)

    def _own(self, catalogue: Catalogue, step: Step) -> Sequence[Snapshot]:
        scheduled = (snapshot for snapshot in catalogue.members if SCHEDULED in snapshot.tags)
        return [snapshot for snapshot in scheduled if (snapshot.original is not None) == (step == "copy")]

    async def _list(self, aws: AwsSession, step: Step) -> Catalogue:
        catalogue = await read_catalogue(aws, self._config, self._hierarchy, volumes=self._volumes)
        self._report.backups[step] = catalogue.backups[:MAX_REPORTED]
        return catalogue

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
        report = asyncio.run(SchedulePass(client, config, hierarchy, role).run())
    except (ApiError, SnapshotError) as error:
        report = PassReport(errors={"backup": str(error)})
    print_json_line(report)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], convert(sys.argv[3], Role))
