"""The backup schedule and the second region, against the mock account under the printed IAM policy."""

import asyncio
import json
from contextlib import closing
from datetime import UTC, datetime
from itertools import count
from types import SimpleNamespace

import msgspec
import pytest
from botocore.exceptions import ClientError

from agent.api.client import AgentClient
from agent.aws.setup import new_session
from agent.backups import catalogue
from agent.backups import copies as snapshot_copies
from agent.backups import schedule as snapshot_schedule
from agent.backups.catalogue import read_catalogue
from agent.backups.volumes import SnapshotError, open_session
from agent.cli.main import main
from agent.config.load import load
from recovery_kits.registry import kits
from tests.aws_server import REGION, Rule, snapshots
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback
from tests.backups.test_snapshot_sets import DATA, LOG, SET, report, scene

__all__ = ["aws_process", "aws_server", "only_loopback", "scene"]
pytestmark = pytest.mark.slow

SECOND, DAY_S = "ap-northeast-3", 86_400
_users = count()


class Schedule:
    """The cluster garoon, with two mirrors and a daily schedule, and a clock that EC2 shares."""

    def __init__(self, scene, monkeypatch):
        self.scene, self.monkeypatch, self.now = scene, monkeypatch, 20_000.5 * DAY_S
        monkeypatch.setattr(snapshot_schedule, "time", SimpleNamespace(time=lambda: self.now))
        monkeypatch.setattr(
            "moto.ec2.models.elastic_block_store.utcnow",
            lambda: datetime.fromtimestamp(self.now, UTC).replace(tzinfo=None),
        )

    def configure(self, *policy_options, **keys):
        self.scene.write()
        table = "".join(f"{key} = {json.dumps(value)}\n" for key, value in {"every": "24h", **keys}.items())
        self.scene.file.write_text(f"{self.scene.file.read_text()}[hierarchy.groupware.backup]\n{table}")
        self.assume_role(*policy_options)

    def assume_role(self, *options):
        """Restrict all further calls of the product to what `kage iam-policy` prints."""
        server, name = self.scene.server, f"node-{next(_users)}"
        server.control.enforce_iam(enforced=False)
        policy = self.kage("iam-policy", "--account", "123456789012", *options)
        with closing(server._client("iam")) as iam:
            iam.create_user(UserName=name)
            iam.put_user_policy(UserName=name, PolicyName="kagemusha", PolicyDocument=policy)
            key = iam.create_access_key(UserName=name)["AccessKey"]
        self.monkeypatch.setenv("AWS_ACCESS_KEY_ID", key["AccessKeyId"])
        self.monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", key["SecretAccessKey"])
        server.control.enforce_iam(enforced=True)

    def become_second_cluster(self):
        """Replace the configuration and the role with those of a cluster in the second region."""
        self.scene.write(("vol-0000000000000000a", "vol-0000000000000000b"))
        text = self.scene.file.read_text()
        self.scene.file.write_text(text.replace(REGION, SECOND).replace('"garoon"', '"osaka"'))
        self.assume_role("--restore-from", "garoon")

    def kage(self, *arguments, code=0):
        result, output = main(["--config", str(self.scene.file), *arguments]), self.scene.capsys.readouterr()
        assert result == code, output.err
        return output.out + output.err * bool(code)

    def run(self, role="lead", *, after_s=60):
        self.now += after_s
        config, client = load(self.scene.file, kits()), AgentClient(self.scene.file)
        return asyncio.run(snapshot_schedule.SchedulePass(client, config, "groupware", role).run())

    def states(self, role="lead", **options):
        """Run a pass that must succeed, and return the states of the backups and of the copies."""
        result = self.run(role, **options)
        assert result.errors == {}
        return [[backup.state for backup in found] for found in result.backups.values()]

    def choose(self, from_cluster):
        async def read():
            config = load(self.scene.file, kits())
            with open_session(config.aws.region) as aws:
                return (await read_catalogue(aws, config, "groupware", from_cluster=from_cluster)).choose()

        return asyncio.run(read())

    def ec2(self, region=REGION):
        return closing(new_session().create_client("ec2", region))


@pytest.fixture
def schedule(scene, monkeypatch):
    return Schedule(scene, monkeypatch)


def test_schedule_takes_one_backup_per_interval_and_deletes_only_its_own(schedule):
    schedule.configure(keep=2)
    manual = schedule.scene.run(*SET)["set"]
    assert schedule.states("watch") == schedule.states("tidy") == [["complete"]]
    (held,) = [backup for backup in schedule.run().backups["backup"] if backup.scheduled]
    assert schedule.states(after_s=3_600) == [["complete"] * 2], "no backup is due"
    with schedule.ec2() as ec2:
        ec2.create_tags(Resources=[held.snapshots[LOG]], Tags=[{"Key": "kagemusha:hold", "Value": "x"}])
    daily = [schedule.run(after_s=DAY_S).backups["backup"][0].id for _ in range(3)]
    assert [backup.id for backup in schedule.run().backups["backup"]] == [*daily[:0:-1], held.id, manual]
    schedule.now += 60
    assert len(schedule.scene.run(*SET, "--keep", "1")["deleted"]) == 2, "only the manual set"


def test_pending_backup_delays_the_next_and_a_failed_one_is_reported_and_replaced(schedule):
    schedule.configure(keep=1)
    schedule.run()
    snapshots.keep_pending(REGION)
    assert schedule.states(after_s=DAY_S) == schedule.states(after_s=DAY_S) == [["pending", "complete"]]
    snapshots.finish(REGION, count=1)
    snapshots.finish(REGION, error="internal error")
    assert "has failed: internal error" in schedule.run().errors["backup"]
    assert schedule.states() == [["pending", "incomplete", "complete"]]
    snapshots.finish(REGION)
    assert schedule.states() == [["complete"]]


def test_snapshots_that_cannot_be_tagged_do_not_accumulate(schedule):
    schedule.configure()
    schedule.scene.reports = {DATA: report(DATA)}
    rule = Rule(operation="ec2:CreateTags", fault="error", status=403, code="UnauthorizedOperation")
    schedule.scene.server.control.set_faults(rule)
    assert all("backup" in schedule.run().errors for _ in range(3))
    assert schedule.states("watch") == [["incomplete"]]


def test_last_backup_that_passed_its_test_is_kept_until_a_newer_one_passes(schedule):
    def take(*, passed):
        backup = schedule.run(after_s=DAY_S).backups["backup"][0]
        marks = [{"Key": key, "Value": value} for key, value in catalogue.tested_tag(passed=passed).items()]
        with schedule.ec2() as ec2:
            ec2.create_tags(Resources=list(backup.snapshots.values()), Tags=marks)
        return backup.id

    def kept():
        return [backup.id for backup in schedule.run().backups["backup"]]

    schedule.configure(keep=1)
    good = take(passed=True)
    bad = take(passed=False)
    assert kept() == [bad, good]
    newest = take(passed=True)
    assert kept() == [newest]


def test_schedule_uses_the_owner_if_the_only_mirror_is_asynchronous(schedule):
    schedule.configure()
    schedule.scene.reports = {DATA: report(DATA, "async")}
    schedule.run()
    with schedule.ec2() as ec2:
        (snapshot,) = ec2.describe_snapshots(Filters=[{"Name": "tag-key", "Values": ["kagemusha:node"]}])[
            "Snapshots"
        ]
    assert snapshot["VolumeId"] == schedule.scene.volumes["db-01"][0]


def test_slow_copy_keeps_its_original_and_the_last_complete_copy(schedule):
    schedule.configure(keep=1, copy_to=SECOND, keep_copies=1)
    schedule.run()
    assert schedule.states() == [["complete"], ["complete"]]
    snapshots.keep_pending(REGION, SECOND, copy_limit=1)
    assert schedule.states(after_s=DAY_S) == [["pending", "complete"], ["complete"]]
    snapshots.finish(REGION)
    assert schedule.states() == [["complete"], ["pending", "complete"]]
    schedule.run(after_s=DAY_S)
    snapshots.finish(REGION)
    assert schedule.states() == [["complete", "complete"], ["pending", "complete"]]
    snapshots.finish(SECOND)  # The limit has admitted only one snapshot of the set.
    assert schedule.states() == [["complete", "complete"], ["pending", "complete"]]
    snapshots.finish(SECOND)
    assert schedule.states() == [["complete"], ["pending", "complete"]]


def test_copy_with_an_inaccessible_key_is_reported_and_repeated(schedule):
    schedule.configure(copy_to=SECOND)
    snapshots.keep_pending(SECOND)
    schedule.run(), schedule.run()
    snapshots.finish(SECOND, error=snapshots.KEY_ERROR)
    assert snapshots.KEY_ERROR in schedule.run().errors["copy"]
    snapshots.finish(SECOND)
    assert schedule.states() == [["complete"], ["complete"]]


def test_failing_second_region_stops_neither_backups_nor_their_retention(schedule):
    schedule.configure(keep=1, copy_to=SECOND)
    rule = Rule(operation="ec2:CopySnapshot", fault="error", status=503, code="Unavailable")
    schedule.scene.server.control.set_faults(rule)
    newest = [schedule.run(after_s=DAY_S).backups["backup"][0] for _ in range(3)][-1]
    result = schedule.run()
    assert (result.backups["backup"], list(result.errors)) == ([newest], ["copy"])


def test_second_cluster_chooses_the_newest_complete_copy_and_cannot_delete_it(schedule):
    schedule.configure(copy_to=SECOND)
    first = schedule.run().backups["backup"][0]
    schedule.run()
    snapshots.keep_pending(SECOND)
    schedule.run(after_s=DAY_S), schedule.run()
    snapshots.finish(SECOND, count=1)
    schedule.become_second_cluster()
    with pytest.raises(SnapshotError, match="no complete backup"):
        schedule.choose(None)
    chosen = schedule.choose("garoon")
    assert (chosen.id, chosen.region, chosen.taken_time) == (first.id, SECOND, first.taken_time)
    _, newer, older = schedule.kage("mirror", "backups", "--from-cluster", "garoon").splitlines()
    assert "pending" in newer
    assert {first.id, SECOND, "complete", "schedule", "never"} <= set(older.split())
    copy = chosen.snapshots[DATA]
    with schedule.ec2(SECOND) as ec2:
        ec2.create_tags(Resources=[copy], Tags=[{"Key": "kagemusha:hold", "Value": "restore"}])
        ec2.delete_tags(Resources=[copy], Tags=[{"Key": "kagemusha:hold"}])
        assert_denied(ec2.delete_snapshot, SnapshotId=copy)
        assert_denied(ec2.delete_tags, Resources=[copy])
        assert_denied(ec2.create_tags, Resources=[copy], Tags=tags(cluster="osaka"))


@pytest.mark.parametrize("error", ["", snapshots.KEY_ERROR])
def test_copy_to_waits_for_the_snapshot_and_its_copy(schedule, monkeypatch, error):
    def pass_time(_seconds):
        snapshots.finish(SECOND, error=error)
        snapshots.finish(REGION)

    schedule.assume_role("--copy-backups-to", SECOND)
    snapshots.keep_pending(REGION, SECOND, copy_limit=1)
    monkeypatch.setattr(snapshot_copies, "POLL_INTERVAL_S", 0)
    advance = snapshot_copies._advance
    monkeypatch.setattr(snapshot_copies, "_advance", lambda *a, **k: pass_time(0) or advance(*a, **k))
    for tag in (DATA, LOG):  # The application is stopped, as on the way back.
        schedule.scene.reports[tag] = msgspec.structs.replace(report(tag, "async"), in_service=False)
    result = schedule.scene.run(*SET, "--copy-to", SECOND, code=1 if error else 0)
    if error:
        assert error in result
        return
    assert result["node"] == "db-01", "a standby may lack the last writes"
    schedule.become_second_cluster()
    chosen = schedule.choose("garoon")
    assert (chosen.id, chosen.scheduled) == (result["copy"], False)


def test_copy_to_the_own_region_is_refused_before_a_backup_is_taken(schedule):
    assert "where they are taken" in schedule.scene.run(*SET, "--copy-to", REGION, code=1)
    assert json.loads(schedule.kage("mirror", "backups", "--json")) == []


def test_list_shows_one_region_if_the_other_fails(schedule):
    schedule.configure(copy_to=SECOND)
    schedule.run(), schedule.run()
    listed = json.loads(schedule.kage("mirror", "backups", "--json"))
    assert [backup["region"] for backup in listed] == [REGION, SECOND]
    rule = Rule(operation="ec2:DescribeSnapshots", fault="error", status=503, code="Unavailable", left=1)
    schedule.scene.server.control.set_faults(rule)
    output = schedule.kage("mirror", "backups", "groupware", code=1)
    assert f"cannot list the backups in {REGION}" in output
    assert SECOND in output
    assert "hierarchies with mirrors: groupware" in schedule.kage("mirror", "backups", "shop", code=1)


def tags(**values):
    return [{"Key": f"kagemusha:{key}", "Value": value} for key, value in values.items()]


def assert_denied(call, **parameters):
    with pytest.raises(ClientError, match=r"AccessDenied|Unauthorized"):
        call(**parameters)


def await_available(ec2, volume):
    ec2.get_waiter("volume_available").wait(VolumeIds=[volume], WaiterConfig={"Delay": 0, "MaxAttempts": 3})


def test_role_can_use_only_temporary_volumes_and_only_its_own_snapshots(schedule):
    replica, _, unrelated = schedule.scene.volumes["db-01"]
    foreign = schedule.scene.ec2.create_snapshot(VolumeId=unrelated)["SnapshotId"]
    schedule.scene.ec2.create_tags(Resources=[foreign], Tags=tags(cluster="staging"))
    instance = schedule.scene.ec2.describe_volumes(VolumeIds=[replica])["Volumes"][0]["Attachments"][0]
    schedule.configure(copy_to=SECOND)
    own = schedule.run().backups["backup"][0].snapshots[DATA]
    marks, zone = tags(cluster="garoon", temporary="test"), {"AvailabilityZone": f"{REGION}a"}
    marked = {"TagSpecifications": [{"ResourceType": "volume", "Tags": marks}], **zone}
    with schedule.ec2() as ec2, schedule.ec2(SECOND) as remote:
        volume = ec2.create_volume(SnapshotId=own, **marked)["VolumeId"]
        await_available(ec2, volume)
        ec2.attach_volume(VolumeId=volume, InstanceId=instance["InstanceId"], Device="/dev/sdz")
        ec2.detach_volume(VolumeId=volume, InstanceId=instance["InstanceId"], Device="/dev/sdz")
        await_available(ec2, volume)
        ec2.delete_volume(VolumeId=volume)
        assert_denied(ec2.create_volume, SnapshotId=own, **zone)
        assert_denied(ec2.create_volume, SnapshotId=foreign, **marked)
        assert_denied(ec2.create_tags, Resources=[replica], Tags=marks)
        assert_denied(ec2.detach_volume, VolumeId=replica)
        assert_denied(ec2.delete_volume, VolumeId=replica)
        assert_denied(ec2.create_snapshot, VolumeId=unrelated)
        assert_denied(ec2.delete_snapshot, SnapshotId=foreign)
        claim = [{"ResourceType": "snapshot", "Tags": tags(cluster="garoon")}]
        assert_denied(
            remote.copy_snapshot, SourceRegion=REGION, SourceSnapshotId=foreign, TagSpecifications=claim
        )
