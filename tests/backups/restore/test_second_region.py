"""The disaster and the way back of docs/how-to/second-region.md, with two regions of the mock account.

The schedule, the copies and the restore are real, and each cluster has only its printed IAM policy. Plain
directories stand for the mirrors, and the content of a snapshot is the file `db/table` at that time.
"""

import asyncio
import json
import shlex
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.aws.client import Client
from agent.aws.setup import new_session
from agent.backups.restore import account, copies
from agent.backups.restore.account import Account
from agent.backups.restore.options import RestoreOptions
from agent.backups.restore.procedure import Restore
from agent.backups.retention import COPY_OF, HOLD
from agent.backups.schedule import SchedulePass
from agent.backups.volumes import open_session
from agent.cli.common.arguments import read_options
from agent.cli.parser import build_parser
from agent.config.load import load
from recovery_kits.registry import kits
from tests.aws_server import REGION, snapshots
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback
from tests.aws_server.world import IMAGE
from tests.backups.restore.test_restore import make_world
from tests.backups.snapshot_config import LINK
from tests.backups.test_snapshot_schedule import DAY_S, SECOND, Schedule
from tests.backups.test_snapshot_sets import report
from tests.machines.machine import PROJECT
from tests.support.small_cluster import cluster_tables

__all__ = ["aws_process", "aws_server", "make_world", "only_loopback"]
pytestmark = pytest.mark.slow

PAGE = (PROJECT / "docs/how-to/second-region.md").read_text()
CONFIG = """
[aws]
region = "{region}"
[hierarchy.shop]
nodes = ["db-01", "db-02"]
backup = {{ every = "24h", copy_to = "{other}" }}
resource.data = {{ kit = "mirror", node.db-01.disk = "{0}", node.db-02.disk = "{2}" }}
resource.wal = {{ kit = "mirror", port = 10810, node.db-01.disk = "{1}", node.db-02.disk = "{3}" }}
"""


def documented(start):
    """Return the arguments of the shortest command on the page that starts in this way."""
    commands = [
        shlex.split(line, comments=True)[2:] for line in PAGE.splitlines() if f"sudo kage {start}" in line
    ]
    return min(commands, key=len)


class Site:
    """A cluster with two instances in its own region, and a service whose rows are the lines of a file."""

    def __init__(self, world, name, region, other):
        self.world, self.file, self.table = world, world.folder / "cluster.toml", world.roots[0] / "db/table"
        self.ec2, zone, disks = new_session().create_client("ec2", region), f"{region}a", []
        launch = {"ImageId": IMAGE, "MinCount": 2, "MaxCount": 2, "Placement": {"AvailabilityZone": zone}}
        for instance in self.ec2.run_instances(**launch)["Instances"]:
            self.machine = SimpleNamespace(instance_id=instance["InstanceId"], availability_zone=zone)
            for device in ("/dev/sdf", "/dev/sdg"):
                volume = self.ec2.create_volume(AvailabilityZone=zone, Size=1, Encrypted=True)["VolumeId"]
                self.ec2.attach_volume(VolumeId=volume, InstanceId=instance["InstanceId"], Device=device)
                disks.append(LINK + volume)
        self.file.write_text(cluster_tables(name=name) + CONFIG.format(*disks, region=region, other=other))
        self.config = load(self.file, kits())
        world._advance = lambda: setattr(world, "state", world.state.replace("unknown", "ISP"))


class Regions(Schedule):
    """The account, as seen from the cluster that was last entered."""

    def __init__(self, server, capsys, monkeypatch):
        super().__init__(SimpleNamespace(server=server, capsys=capsys), monkeypatch)
        self.contents, self.dead, call = {}, None, Client.call

        def call_unless_dead(client, method, *arguments):
            assert client._client.meta.region_name != self.dead, f"{method} needs the dead region"
            response = call(client, method, *arguments)
            for snapshot in response["Snapshots"] if method == "create_snapshots" else ():
                self.contents[snapshot["SnapshotId"]] = self.site.table.read_text()
            if method == "create_volume":
                self.restored = arguments[0]["SnapshotId"]
            return response

        reports = {tag: replace(report(tag), hierarchy="shop") for tag in ("data", "wal")}
        monkeypatch.setattr(Client, "call", call_unless_dead)
        monkeypatch.setattr(AgentClient, "mirrors", lambda _: list(reports.values()))
        monkeypatch.setattr(AgentClient, "mirror", lambda _, tag: reports[tag])
        monkeypatch.setattr(account, "POLL_INTERVAL_S", 0)
        monkeypatch.setattr(account, "device_link", lambda _: Path("/dev/null"))
        monkeypatch.setattr(copies, "open_copies", self._read_volume)

    def enter(self, site, *policy_options):
        self.site, self.scene.file = site, site.file
        self.assume_role(*policy_options)

    def run_passes(self, count):
        for _ in range(count):
            done = SchedulePass(AgentClient(self.site.file), self.site.config, "shop", "lead").run()
            assert asyncio.run(done).errors == {}

    def restore(self, arguments):
        parsed, site = build_parser().parse_args([*arguments, "--yes", "--json"]), self.site
        socket = site.world.folder / "agent.sock"
        options = read_options(RestoreOptions, parsed, socket=socket, timeout_ms=parsed.timeout)
        with asyncio.Runner() as runner, open_session(site.config.aws.region) as aws:
            client = Account(runner, aws, site.config, site.world.layout)
            client._machine = site.machine
            Restore(options, site.world, site.world.layout, client).run()
            client.release_holds(options.from_cluster)
            client.delete_abandoned("a", [])
        assert site.world.state == "ISP"
        return site.table.read_text()

    def _read_volume(self, *_):
        with self.ec2(self.site.config.aws.region) as ec2:
            (copy,) = ec2.describe_snapshots(SnapshotIds=[self.restored])["Snapshots"]
        tags = {tag["Key"]: tag["Value"] for tag in copy["Tags"]}
        assert (copy["Encrypted"], HOLD in tags) == (True, True)
        (self.site.world.backup / "db/table").write_text(self.contents[tags[COPY_OF].split()[0]])
        return nullcontext()


def test_second_region_restores_the_last_complete_copy_and_the_way_back_loses_no_row(
    aws_server, make_world, capsys, monkeypatch, request
):
    request.addfinalizer(lambda: aws_server.control.enforce_iam(enforced=False))
    tokyo, osaka = Site(make_world(), "tokyo", REGION, SECOND), Site(make_world(), "osaka", SECOND, REGION)
    regions = Regions(aws_server, capsys, monkeypatch)
    with closing(tokyo.ec2), closing(osaka.ec2):
        regions.enter(tokyo)
    tokyo.table.write_text("1")
    regions.run_passes(2)
    tokyo.table.write_text("1 2")
    regions.now += DAY_S
    snapshots.keep_pending(SECOND, copy_limit=1)
    regions.run_passes(2)
    snapshots.finish(SECOND)  # The region fails after it has sent only one snapshot of the second set.

    regions.dead = REGION
    regions.enter(osaka, "--restore-from", "tokyo")
    listed = json.loads(regions.kage(*documented("mirror backups"), "--json"))
    assert [backup["state"] for backup in listed] == ["incomplete", "complete"]
    assert regions.restore(documented("mirror restore shop --from-cluster tokyo")) == "1"

    regions.dead, regions.now = None, regions.now + DAY_S
    snapshots.complete_at_once(SECOND)
    osaka.table.write_text("1 3")
    regions.run_passes(2)
    osaka.table.write_text("1 3 4")
    regions.now += 60
    final = regions.kage(*documented("mirror snapshot")).split("copy ")[1].strip()
    regions.enter(tokyo, "--restore-from", "osaka")
    assert regions.restore([*documented("mirror restore shop --from-cluster osaka")[:-1], final]) == "1 3 4"
