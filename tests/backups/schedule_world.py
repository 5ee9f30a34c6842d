"""Two agents' backup schedules in virtual time, with their real passes, against an EC2 in memory.

The agents' cores and the reading of a backup are stand-ins. A snapshot records whether the data was good.
"""

import asyncio
import json
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec

from agent.aws import AwsError, AwsFault
from agent.backups import schedule as snapshot_schedule
from agent.backups import service as backups
from agent.backups import volumes as snapshot_volumes
from agent.backups.catalogue import read_catalogue
from agent.backups.verdicts import record_verdict
from agent.backups.volumes import SnapshotError
from agent.config.load import parse
from agent.core.enums import Phase
from recovery_kits.contract import CommandFailed
from recovery_kits.registry import kits
from tests.backups.snapshot_config import CONFIG, LINK
from tests.backups.test_snapshot_sets import DATA, report
from tests.support.services import FakeClock, make_context
from tests.support.virtual_time import VirtualTime

HOME, SECOND = "ap-northeast-1", "ap-northeast-3"
NODES = ("db-01", "db-02")
HOUR_S = 3_600
EPOCH = 20_006 * 24 * HOUR_S + 600  # Shortly after the start of a week.
CHECK = "check-the-data"
# As after `kage protect`, the applications use a bind mount.
APPLICATION = """
[hierarchy.groupware.resource]
db = { kit = "systemd", depends_on = ["files"], unit = "db.service" }
mail = { kit = "systemd", depends_on = ["files"], unit = "mail.service" }
[hierarchy.groupware.resource.fs]
kit = "filesystem"
depends_on = ["mirror-dir1"]
device = "/dev/md/mirror-dir1"
mount_point = "/m"
type = "xfs"
[hierarchy.groupware.resource.files]
kit = "filesystem"
depends_on = ["fs"]
device = "/m/data"
mount_point = "/srv/data"
type = "none"
options = "bind"
[hierarchy.groupware.backup]
"""
RESOURCES = frozenset({DATA, "fs", "files", "db", "mail"})


class Region:
    """The snapshots of one region, and a session for it."""

    def __init__(self, world, name):
        self.world = world
        self.name = name
        self.snapshots = {}
        self.responds = True
        self.duration_s = 60  # The time that EBS needs for a new snapshot.

    async def region(self):
        return self.name

    def close(self):
        """Do nothing, because the region outlives its sessions."""

    def complete(self):
        return [
            item for item in self.snapshots.values() if item.ready <= self.world.now() and item.is_whole()
        ]

    async def ec2(self, operation, **request):
        await asyncio.sleep(1)
        if not self.responds:
            raise AwsError(AwsFault.NETWORK, operation, "Timeout", "no response")
        return getattr(self, f"_{operation}")(request)

    def _find(self, name):
        if name not in self.snapshots:
            raise AwsError(AwsFault.NOT_FOUND, "", "InvalidSnapshot.NotFound", name)
        return self.snapshots[name]

    def _add(self, request, **facts):
        tags = {tag["Key"]: tag["Value"] for tag in request["TagSpecifications"][0]["Tags"]}
        item = SimpleNamespace(id=f"snap-{next(self.world.numbers)}", tags=tags, is_locked=False, **facts)
        item.ready = self.world.now() + self.duration_s
        item.is_whole = lambda: "kagemusha:whole" in tags
        self.snapshots[item.id] = item
        return {"SnapshotId": item.id}

    def _create_snapshot(self, request):
        world = self.world
        facts = {"taken": world.now(), "is_good": world.is_good, "ran": world.running == RESOURCES}
        return self._add(request, volume=request["VolumeId"], original=None, **facts)

    def _copy_snapshot(self, request):
        source = self.world.home._find(request["SourceSnapshotId"])
        facts = {"taken": source.taken, "is_good": source.is_good, "ran": source.ran}
        return self._add(request, volume="vol-ffffffff", original=source.id, **facts)

    def _create_tags(self, request):
        for name in request["Resources"]:
            self._find(name).tags.update({tag["Key"]: tag["Value"] for tag in request["Tags"]})

    def _delete_snapshot(self, request):
        item = self._find(request["SnapshotId"])
        if item.is_locked:
            raise AwsError(AwsFault.REFUSED, "DeleteSnapshot", "SnapshotLocked", item.id)
        self.world.before_deletion(self, item)
        del self.snapshots[item.id]

    def _describe_images(self, _request):
        raise AwsError(AwsFault.AUTH, "", "UnauthorizedOperation", "the role is that of release 0.5.0")

    _describe_locked_snapshots = _describe_images

    def _describe_snapshots(self, request):
        described = [
            {
                "SnapshotId": item.id,
                "VolumeId": item.volume,
                "StartTime": datetime.fromtimestamp(item.taken, UTC),
                "State": "completed" if item.ready <= self.world.now() else "pending",
                "Tags": [{"Key": key, "Value": value} for key, value in item.tags.items()],
            }
            for item in map(self._find, request.get("SnapshotIds", self.snapshots))
        ]
        return {"Snapshots": described}


class World:
    """A cluster of two nodes with the backup table `schedule`."""

    def __init__(self, monkeypatch, **schedule):
        self.numbers = count()
        self.home = Region(self, HOME)
        self.second = Region(self, SECOND)
        self.is_good = True
        self.running = set(RESOURCES)
        self.owner = NODES[0]
        self.test_duration_s = 300
        self.proved = []  # The good backups that have passed the schedule's test.
        self.before_deletion = lambda _region, _snapshot: None
        self.loop = VirtualTime().loop()
        self.contexts = {}
        self._tasks = {}
        self._ended = []
        storage = CONFIG.format(region=HOME, first=f"{LINK}vol{'a' * 17}", second=f"{LINK}vol{'b' * 17}")
        keys = "".join(f"{key} = {json.dumps(value)}\n" for key, value in schedule.items())
        self.config = parse(storage + APPLICATION + keys, Path("cluster.toml"), kits())

        async def call_inline(function, *arguments):
            return function(*arguments)

        regions = {HOME: self.home, SECOND: self.second}
        monkeypatch.setattr(snapshot_volumes, "AwsSession", lambda region, **_: regions[region])
        monkeypatch.setattr(snapshot_schedule, "time", SimpleNamespace(time=self.now))
        monkeypatch.setattr(asyncio, "to_thread", call_inline)
        monkeypatch.setattr(backups, "TICK_S", 120.0)
        for node in NODES:
            self.start(node)

    def now(self):
        return EPOCH + self.loop.time()

    def start(self, node):
        """Start or restart an agent, which then remembers nothing."""
        self.stop(node)
        local = SimpleNamespace(spec=self.config.cluster.hierarchies[0], phase=Phase.RUNNING, held=False)
        cluster = SimpleNamespace(
            local_hierarchies=lambda: {"groupware": local},
            owner_of=lambda _: self.owner,
            alive_peers=lambda: list(self._tasks),
            resources_in_service=lambda: self.running,
            hierarchy_maintenance=lambda _: None,
            node_maintenance=lambda _: None,
        )
        clock = FakeClock(self.loop.time, EPOCH)
        self.contexts[node] = make_context(
            node, self.config, cluster=cluster, clock=clock, emit=lambda *_: None, rpc=Mock()
        )
        service = backups.BackupSchedule(self.contexts[node], self._run_child)
        self._tasks[node] = self.loop.create_task(service.run(Path("/socket")))

    def stop(self, node):
        if node in self._tasks:
            self._ended.append(self._tasks.pop(node))
            self._ended[-1].cancel()

    def standby(self):
        return next(node for node in NODES if node != self.owner)

    def fail_over(self):
        former = self.owner
        self.owner = self.standby()
        self.start(self.owner)
        self.stop(former)

    def wait(self, hours):
        self.loop.run_until_complete(asyncio.sleep(hours * HOUR_S))
        for task in self._tasks.values():
            if task.done():
                task.result()

    def alarms(self):
        return [found.text["id"] for node in self._tasks for found in self.contexts[node].conditions.active()]

    def close(self):
        for node in NODES:
            self.stop(node)
        self.loop.run_until_complete(asyncio.wait(self._ended))
        self.loop.close()

    def run_manual_test(self, command):
        """Test the newest backup as an operator would, unless there is none or EC2 does not respond."""
        try:
            self.loop.run_until_complete(self._test(None, command, 0))
        except AwsError, SnapshotError:
            return

    def fail_manual_test(self, wanted, command):
        """Test a backup with a mistyped command or on a broken standby, if it exists and EC2 responds."""

        async def fail():
            backup = (await read_catalogue(self.home, self.config, "groupware")).choose(wanted)
            await record_verdict(self.home, self.config, backup, command=command, passed=False)

        with suppress(AwsError, SnapshotError):
            self.loop.run_until_complete(fail())

    async def _test(self, wanted, command, duration_s):
        backup = (await read_catalogue(self.home, self.config, "groupware")).choose(wanted)
        snapshot = self.home.snapshots[backup.id]
        await asyncio.sleep(duration_s)
        passed = snapshot.is_good or command != CHECK
        await record_verdict(self.home, self.config, backup, command=command, passed=passed)
        if passed and command == CHECK:
            self.proved.append(snapshot)
        return passed

    async def _run_child(self, *argv, env):
        if "--test" not in argv:
            mirror = msgspec.structs.replace(report(DATA), in_service=self.running == RESOURCES)
            client = SimpleNamespace(
                mirrors=lambda: [mirror], mirror=lambda _: mirror, ask_mirror=lambda *_: None
            )
            result = await snapshot_schedule.SchedulePass(client, self.config, "groupware", argv[-1]).run()
            return msgspec.json.encode(result).decode()
        wanted = argv[argv.index("--backup") + 1]
        try:
            if await self._test(wanted, argv[-1].removeprefix("--command="), self.test_duration_s):
                return ""
        except (AwsError, SnapshotError) as error:
            raise CommandFailed(list(argv), 1, str(error)) from error
        raise CommandFailed(list(argv), 1, "the test has failed")
