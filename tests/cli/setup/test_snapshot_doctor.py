"""The checks of `kage doctor` for backups, against the mock account under the printed IAM policy."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
from moto.core import DEFAULT_ACCOUNT_ID
from moto.ec2.models import ec2_backends

from agent.api.reports import DoctorReport
from agent.aws import AwsSession
from agent.cli.setup import doctor
from tests.aws_server import REGION
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback
from tests.backups.test_snapshot_pruning import deny, record, take
from tests.backups.test_snapshot_schedule import SECOND, schedule
from tests.backups.test_snapshot_sets import scene

__all__ = ["aws_process", "aws_server", "only_loopback", "scene", "schedule"]
pytestmark = pytest.mark.slow


@pytest.fixture
def diagnose(schedule, monkeypatch):
    def run():
        report = msgspec.json.decode(schedule.kage("doctor", "--node", "db-01", "--json"), type=DoctorReport)
        rows = [row for row in report.rows if row.group == "backups"]
        assert {row.outcome for row in rows} <= {"ok", "warning"}
        warnings = [row.text for row in rows if row.outcome == "warning"]
        return SimpleNamespace(rows=rows, warnings=warnings, notes=" ".join(report.notes))

    machine = SimpleNamespace(availability_zone=f"{REGION}a", region=REGION)
    monkeypatch.setattr(AwsSession, "identity", AsyncMock(return_value=machine))
    monkeypatch.setattr(doctor, "run_checks", AsyncMock(return_value=[]))
    monkeypatch.setattr(doctor, "run_host_checks", AsyncMock(return_value=([], [])))
    return run


def test_doctor_changes_nothing_and_warns_until_a_backup_has_passed_a_test(schedule, diagnose):
    def inventory():
        with schedule.ec2() as ec2, schedule.ec2(SECOND) as remote:
            snapshots = [client.describe_snapshots()["Snapshots"] for client in (ec2, remote)]
            return snapshots, len(ec2.describe_volumes()["Volumes"])

    assert "groupware has no backup schedule" in diagnose().notes
    schedule.configure(copy_to=SECOND)
    assert "has no complete backup" in diagnose().warnings[0]
    backup = take(schedule)
    before = inventory()
    assert diagnose().warnings == ["no backup of groupware has ever been tested"]
    assert inventory() == before
    record(schedule, backup, None, passed=False)
    assert diagnose().warnings == [f"the backup {backup.id} of groupware has failed its test"]
    record(schedule, backup, None, passed=True)
    assert [row.outcome for row in diagnose().rows] == ["ok"] * 5


@pytest.mark.parametrize("is_in_file", [True, False])
def test_doctor_notes_copies_to_the_own_region_once(schedule, diagnose, is_in_file):
    schedule.configure(copy_to=REGION)
    if not is_in_file:
        text = schedule.scene.file.read_text()
        assert f'\nregion = "{REGION}"' in text
        schedule.scene.file.write_text(text.replace(f'\nregion = "{REGION}"', ""))
    assert diagnose().notes.count("the cluster itself is in this region") == 1


def test_laxer_test_of_a_newer_backup_hides_no_failure(schedule, diagnose):
    schedule.configure(test_every="24h", test_command="check")
    record(schedule, failed := take(schedule), None, passed=False)
    record(schedule, take(schedule), "true", passed=True)
    assert diagnose().warnings == [f"the backup {failed.id} of groupware has failed its test"]


def test_doctor_names_each_missing_permission(schedule, diagnose):
    schedule.configure(copy_to=SECOND)
    record(schedule, take(schedule), None, passed=True)
    actions = {
        "DescribeSnapshots": "list",
        "CreateSnapshots": "take",
        "DeleteSnapshot": "delete",
        "CopySnapshot": "copy",
        "CreateVolume": "restore",
    }
    for operation, action in actions.items():
        deny(schedule, operation)
        (text,) = diagnose().warnings
        assert f"may not {action} " in text


def test_doctor_requests_an_encrypted_volume_for_an_encrypted_backup(schedule, diagnose):
    schedule.configure()
    record(schedule, take(schedule), None, passed=True)
    deny(schedule, "CreateVolume", body="Encrypted=true")
    assert diagnose().warnings == []
    for snapshot in ec2_backends[DEFAULT_ACCOUNT_ID][REGION].snapshots.values():
        snapshot.encrypted = True
    assert "may not restore" in diagnose().warnings[0]


def test_doctor_notices_that_the_role_does_not_cover_a_replaced_volume(schedule, diagnose):
    schedule.scene.write(("{0}",))
    schedule.scene.file.write_text(
        schedule.scene.file.read_text() + '[hierarchy.groupware.backup]\nevery = "24h"'
    )
    schedule.assume_role()
    replica, _, new = schedule.scene.volumes["db-02"]
    schedule.scene.file.write_text(schedule.scene.file.read_text().replace(replica, new))
    assert "may not take a backup" in diagnose().warnings[0]
