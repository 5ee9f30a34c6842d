"""Preserved snapshots, failed deletions, verdicts and the list of what is kept, against the mock account."""

import asyncio
import json

import msgspec
import pytest

from agent.backups.retention import TESTED, parse_time
from agent.backups.verdicts import record_verdict, select_command
from agent.backups.volumes import open_session
from agent.cli.main import main
from agent.config.load import load
from agent.mock.aws.server import iam as enforcement
from recovery_kits.registry import kits
from tests.aws_server import REGION, Rule, iam
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback
from tests.aws_server.preserved_snapshots import preserve
from tests.backups.test_snapshot_schedule import DAY_S, SECOND, schedule
from tests.backups.test_snapshot_sets import DATA, LOG, SET, report, scene

__all__ = ["aws_process", "aws_server", "only_loopback", "scene", "schedule"]
pytestmark = pytest.mark.slow


def deny(schedule, *operations, **options):
    error = {"fault": "error", "status": 403, "code": "UnauthorizedOperation", **options}
    schedule.scene.server.control.set_faults(*(Rule(operation=f"ec2:{name}", **error) for name in operations))


def take(schedule):
    return schedule.run(after_s=DAY_S).backups["backup"][0]


@pytest.mark.parametrize("how", ["archived", "locked", "in-use"])
def test_set_with_a_preserved_snapshot_stays_whole_and_is_named(schedule, how):
    schedule.configure(keep=1)
    first = take(schedule)
    preserve(REGION, first.snapshots[DATA], how)
    take(schedule)
    result = schedule.run(after_s=DAY_S)
    assert (result.errors, iam.denied) == ({}, [])
    assert [backup.kept_because for backup in result.backups["backup"]] == [None, how]
    listed = json.loads(schedule.kage("mirror", "backups", "--json"))
    assert (listed[1]["snapshots"], listed[1]["kept_because"]) == (first.snapshots, how)
    assert schedule.kage("mirror", "backups").splitlines()[-1].split()[:2] == [first.id, REGION]
    preserve(REGION, first.snapshots[DATA], None)
    assert schedule.states() == [["complete"]]


@pytest.mark.parametrize("how", ["locked", "in-use"])
def test_preserved_copy_stops_nothing_even_if_the_role_cannot_see_why(schedule, how):
    schedule.configure(keep=1, copy_to=SECOND, keep_copies=1)
    deny(schedule, "DescribeLockedSnapshots", "DescribeImages")
    take(schedule)
    for snapshot in schedule.run().backups["copy"][0].snapshots.values():
        preserve(SECOND, snapshot, how)
    for _ in range(2):
        newest = take(schedule)
        result = schedule.run()
    assert result.errors == {}
    assert [(copy.id == newest.id, copy.kept_because) for copy in result.backups["copy"]] == [
        (True, None),
        (False, how),
    ]


def test_failed_deletion_is_reported_and_stops_neither_the_next_one_nor_the_copy(schedule):
    schedule.configure(keep=3)
    oldest, _, _ = (take(schedule) for _ in range(3))
    schedule.configure(keep=1, copy_to=SECOND)
    deny(schedule, "DeleteSnapshot", left=1)
    result = schedule.run()
    assert "cannot delete" in result.errors["backup"]
    assert [backup.kept_because for backup in result.backups["backup"]] == [None, "expired"]
    assert schedule.run("watch").backups["backup"][1].snapshots == oldest.snapshots
    assert len(result.backups["copy"]) == 1


def test_keep_skips_a_locked_set_and_fails_only_for_other_errors(schedule):
    def run(**options):
        schedule.now += 60
        return schedule.scene.run(*SET, "--keep", "1", **options)

    preserve(REGION, run()["snapshots"][0]["snapshot"], "locked")
    assert [item["reason"] for item in run()["skipped"]] == ["locked in EBS"] * 2
    deny(schedule, "DeleteSnapshot")
    assert "was not deleted" in run(code=1)


def test_keep_lets_no_backup_of_a_stopped_application_displace_an_earlier_one(schedule):
    def run():
        schedule.now += 60
        return schedule.scene.run(*SET, "--keep", "1")

    run()
    schedule.scene.reports = {
        tag: msgspec.structs.replace(report(tag), in_service=False) for tag in (DATA, LOG)
    }
    first = run()
    assert first["deleted"] == []
    assert set(run()["deleted"]) == {item["snapshot"] for item in first["snapshots"]}


def record(schedule, backup, given, *, passed):
    config = load(schedule.scene.file, kits())
    command = select_command(config, "groupware", given)
    with open_session(config.aws.region) as aws:
        return asyncio.run(record_verdict(aws, config, backup, command=command, passed=passed))


def test_verdict_is_replaced_only_by_a_test_that_is_as_strict(schedule):
    schedule.configure(test_every="24h", test_command="check")
    backup = take(schedule)
    assert record(schedule, backup, "", passed=True) == record(schedule, backup, None, passed=False) == ""
    assert "has failed a stricter test" in record(schedule, backup, "true", passed=True)
    assert schedule.choose(None).test_passed is False
    assert record(schedule, backup, None, passed=True) == ""
    assert "has passed a stricter test" in record(schedule, backup, "typo", passed=False)
    schedule.scene.server.control.enforce_iam(enforced=False)
    text, _, result = schedule.scene.snapshots()[backup.snapshots[DATA]][TESTED].partition(" ")
    assert (bool(parse_time(text)), result) == (True, "passed"), "release 0.5.0 reads the tag in this way"


@pytest.mark.parametrize(
    ("keys", "laxer"), [({}, None), ({"test_every": "24h", "test_command": "c"}, "true")]
)
def test_failure_that_an_earlier_release_has_recorded_outlasts_a_laxer_test(schedule, keys, laxer):
    schedule.configure(**keys)
    backup = take(schedule)
    tags = [{"Key": TESTED, "Value": "2026-02-01T00:00:00Z failed"}]
    with schedule.ec2() as ec2:
        ec2.create_tags(Resources=list(backup.snapshots.values()), Tags=tags)
    assert "has failed a stricter test" in record(schedule, backup, laxer, passed=True)


def test_second_cluster_records_a_verdict_with_the_only_key_that_it_may_write(schedule):
    schedule.configure(copy_to=SECOND)
    take(schedule)
    schedule.run()
    schedule.become_second_cluster()
    assert record(schedule, schedule.choose("garoon"), "check", passed=True) == ""
    assert schedule.choose("garoon").test_kind == "command"


def test_schedule_of_another_cluster_replaces_no_verdict_of_the_own_schedule(schedule):
    schedule.configure(test_every="24h", test_command="check")
    backup = take(schedule)
    record(schedule, backup, None, passed=False)
    replace_volumes(schedule)
    schedule.configure(test_every="24h", test_command="true")
    assert "has failed a stricter test" in record(schedule, backup, None, passed=True)


def test_copy_is_permitted_even_if_ec2_does_not_supply_the_tags_of_its_source(schedule, monkeypatch):
    def without_tags(response, action, arn):
        keys = original(response, action, arn).items()
        return {key: value for key, value in keys if action != "ec2:CopySnapshot" or "resourcetag" not in key}

    original = enforcement.request_context
    monkeypatch.setattr(enforcement, "request_context", without_tags)
    schedule.configure(copy_to=SECOND)
    take(schedule)
    assert schedule.states() == [["complete"], ["complete"]]


def replace_volumes(schedule):
    schedule.scene.server.control.enforce_iam(enforced=False)
    for node, volumes in schedule.scene.volumes.items():
        described = schedule.scene.ec2.describe_volumes(VolumeIds=volumes[:1])["Volumes"][0]
        schedule.scene.volumes[node] = schedule.scene._attach(
            described["Attachments"][0]["InstanceId"], "ijk"
        )


def test_list_names_the_former_tag_of_a_mirror_that_was_rebuilt_with_another(schedule, capsys):
    schedule.configure()
    take(schedule)
    replace_volumes(schedule)
    schedule.configure()
    file = schedule.scene.file
    file.write_text(file.read_text().replace(LOG, "journal"))
    assert main(["--config", str(file), "mirror", "backups"]) == 0
    assert f"mirrors that the configuration lacks: {LOG}\n" in capsys.readouterr().err


def test_rebuilt_cluster_lists_its_earlier_backups_apart_and_never_deletes_them(schedule):
    schedule.configure(keep=1)
    earlier = take(schedule)
    replace_volumes(schedule)
    schedule.configure(keep=1)
    newest = [take(schedule) for _ in range(2)][-1]
    own, others = schedule.kage("mirror", "backups").split("other volumes")
    assert (newest.id in own, earlier.id in own, earlier.id in others) == (True, False, True)
    assert [backup["id"] for backup in json.loads(schedule.kage("mirror", "backups", "--json"))] == [
        newest.id
    ]
