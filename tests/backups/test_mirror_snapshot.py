"""Tests for `kage mirror snapshot` against moto: replica selection, marking a snapshot as complete, and
retention.
"""

import asyncio
import json
import time
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from agent.api.client import AgentClient
from agent.api.reports import StatusReport
from agent.api.reports.mirrors import MirrorReport
from agent.backups.service import BackupSchedule, PassReport
from agent.cli.main import main
from agent.process.runner import Runner
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import (
    IN_SYNC,
    TAG,
    lost_peer,
    mirrored,
    replica_view,
    source_details,
    target_details,
)
from tests.aws_server import REGION, AwsServer, Rule
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback
from tests.backups.snapshot_config import CONFIG, LINK
from tests.cli.conftest import Kage
from tests.support.services import make_context

pytestmark = pytest.mark.slow

__all__ = ["aws_process", "aws_server", "only_loopback"]

BOTH, ALONE = mirrored("db-01", "db-02"), mirrored("db-01")


class Volumes:
    """The EBS volumes of the two nodes, and a configuration file that refers to them."""

    def __init__(self, server: AwsServer, folder: Path) -> None:
        self.ec2 = server.ec2()
        self.ids = [
            self.ec2.create_volume(AvailabilityZone=f"{REGION}a", Size=8)["VolumeId"] for _ in range(2)
        ]
        self.file = folder / "cluster.toml"
        self.write(*(f"{LINK}{each.replace('-', '')}" for each in self.ids))

    def write(self, first: str, second: str) -> None:
        """Write the configuration file with the disk `first` for db-01 and `second` for db-02."""
        self.file.write_text(CONFIG.format(region=REGION, first=first, second=second))

    def complete_snapshots(self) -> dict[str, str]:
        """Map the ID of each snapshot that is marked as complete to the ID of its volume."""
        response = self.ec2.describe_snapshots(Filters=[{"Name": "tag:kagemusha:whole", "Values": ["yes"]}])
        return {snapshot["SnapshotId"]: snapshot["VolumeId"] for snapshot in response["Snapshots"]}

    def recorded(self) -> dict[str, set[str]]:
        """Map each volume that has a snapshot to the volumes that the snapshot's tag names."""
        return {
            snapshot["VolumeId"]: set(tag["Value"].split())
            for snapshot in self.ec2.describe_snapshots(SnapshotIds=list(self.complete_snapshots()))[
                "Snapshots"
            ]
            for tag in snapshot["Tags"]
            if tag["Key"] == "kagemusha:volumes"
        }


@pytest.fixture
def volumes(aws_server: AwsServer, tmp_path: Path, agent: FakeAgent) -> Volumes:
    agent.details = {"db-01": source_details(**IN_SYNC), "db-02": target_details()}
    return Volumes(aws_server, tmp_path)


@pytest.mark.parametrize(("seen", "whose"), [(BOTH, 1), (ALONE, 0)])
def test_snapshot_uses_in_sync_standby_or_falls_back_to_owner(
    volumes: Volumes, agent: FakeAgent, kage: Kage, seen: StatusReport, whose: int
) -> None:
    agent.statuses = [seen]
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 0
    assert list(volumes.complete_snapshots().values()) == [volumes.ids[whose]]
    assert agent.commands[-1].verb == "advance-generation"


@pytest.mark.parametrize(("times", "kept"), [(2, 1), (None, 0)])
def test_tagging_retries_until_ec2_finds_new_snapshot(
    volumes: Volumes,
    agent: FakeAgent,
    kage: Kage,
    aws_server: AwsServer,
    monkeypatch: pytest.MonkeyPatch,
    times: int | None,
    kept: int,
) -> None:
    monkeypatch.setattr("agent.backups.volumes.RETRY_DELAYS_S", (0.0, 0.0))
    agent.statuses, unknown = [BOTH], "InvalidSnapshot.NotFound"
    aws_server.control.set_faults(
        Rule(operation="ec2:CreateTags", fault="error", status=400, code=unknown, left=times)
    )
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 1 - kept
    assert len(volumes.complete_snapshots()) == kept


def test_keep_deletes_snapshots_beyond_count(
    volumes: Volumes, agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [BOTH]
    for deleted in (0, 0, 1):
        assert kage("mirror", "snapshot", TAG, "--keep", "2", "--config", str(volumes.file), "--json") == 0
        assert len(json.loads(capsys.readouterr().out)["deleted"]) == deleted
    assert len(volumes.complete_snapshots()) == 2


def test_keep_spares_snapshots_of_another_cluster_with_the_same_names(
    volumes: Volumes, agent: FakeAgent, kage: Kage, aws_server: AwsServer, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [BOTH]
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 0
    (production,) = volumes.complete_snapshots()
    staging = Volumes(aws_server, volumes.file.parent)
    for _ in range(2):
        assert kage("mirror", "snapshot", TAG, "--keep", "1", "--config", str(staging.file)) == 0
    assert sorted(volumes.complete_snapshots().values()) == sorted([volumes.ids[1], staging.ids[1]])
    assert (
        f"snapshots that --keep neither counted nor deleted (not of this cluster's volumes): {production}"
        in capsys.readouterr().err
    )


def test_keep_spares_production_if_staging_names_its_volume_for_an_absent_node(
    volumes: Volumes, agent: FakeAgent, kage: Kage, aws_server: AwsServer
) -> None:
    agent.statuses = [BOTH]
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 0
    time.sleep(1)  # moto's start times have a resolution of one second
    staging = Volumes(aws_server, volumes.file.parent)
    staging.write(f"{LINK}{staging.ids[0]}", f"{LINK}{volumes.ids[1]}")
    agent.statuses = [mirrored("db-01", other=lost_peer())]
    assert kage("mirror", "snapshot", TAG, "--keep", "1", "--config", str(staging.file)) == 0
    assert volumes.recorded() == {volumes.ids[1]: set(volumes.ids), staging.ids[0]: {staging.ids[0]}}


def test_keep_deletes_older_backups_of_a_standby_that_is_down(
    volumes: Volumes, agent: FakeAgent, kage: Kage
) -> None:
    agent.statuses = [BOTH]
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 0
    time.sleep(1)
    agent.statuses = [mirrored("db-01", other=lost_peer())]
    assert kage("mirror", "snapshot", TAG, "--keep", "1", "--config", str(volumes.file)) == 0
    assert list(volumes.complete_snapshots().values()) == [volumes.ids[0]]


@pytest.mark.parametrize(("holds", "count"), [("whole", 2), ("partial", 2), ("blank", 1), ("unreadable", 1)])
def test_volume_of_stale_standby_is_recorded_only_if_it_holds_replica(
    volumes: Volumes, agent: FakeAgent, kage: Kage, holds: str, count: int
) -> None:
    agent.statuses = [mirrored("db-01", holds={"db-02": replica_view(holds)})]
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 0
    assert volumes.recorded() == {volumes.ids[0]: set(volumes.ids[:count])}


def test_keep_deletes_snapshots_of_a_replaced_volume_and_of_an_earlier_release(
    volumes: Volumes, agent: FakeAgent, kage: Kage
) -> None:
    agent.statuses = [BOTH]
    released = {"cluster": "garoon", "mirror": TAG, "node": "db-02", "whole": "yes"}
    volumes.ec2.create_snapshot(
        VolumeId=volumes.ids[1],
        TagSpecifications=[
            {
                "ResourceType": "snapshot",
                "Tags": [{"Key": f"kagemusha:{key}", "Value": value} for key, value in released.items()],
            }
        ],
    )
    time.sleep(1)  # moto's start times have a resolution of one second
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 0
    time.sleep(1)
    new = volumes.ec2.create_volume(AvailabilityZone=f"{REGION}a", Size=8)["VolumeId"]
    volumes.write(f"{LINK}{volumes.ids[0]}", f"{LINK}{new}")
    assert kage("mirror", "snapshot", TAG, "--keep", "1", "--config", str(volumes.file)) == 0
    assert list(volumes.complete_snapshots().values()) == [new]


def test_snapshot_is_deleted_if_replica_falls_out_of_sync(
    volumes: Volumes,
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    agent.statuses, ask = [BOTH], AgentClient.mirror

    def and_then_it_changes(client: AgentClient, tag: str) -> MirrorReport:
        told = ask(client, tag)
        agent.statuses = [ALONE]
        return told

    monkeypatch.setattr(AgentClient, "mirror", and_then_it_changes)
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 1
    assert "db-02 changed during the snapshot" in capsys.readouterr().err
    assert volumes.ec2.describe_snapshots(OwnerIds=["self"])["Snapshots"] == []


def test_snapshot_is_rejected_while_mirror_is_out_of_service(
    volumes: Volumes, agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [mirrored("db-01", "db-02", owner=None, phases=("stopped", "stopped"))]
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 1
    assert "hint: check `kage mirror status`" in capsys.readouterr().err


def test_snapshot_rejects_disk_path_without_volume_id(
    volumes: Volumes, agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [BOTH]
    volumes.write("/dev/vdb", "/dev/vdb")
    assert kage("mirror", "snapshot", TAG, "--config", str(volumes.file)) == 1
    said = capsys.readouterr().err
    assert "does not identify the EBS volume of mirror-dir1 on db-02" in said
    assert "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol" in said


def test_iam_policy_allows_snapshots_of_mirror_volumes_only(
    volumes: Volumes, capsys: pytest.CaptureFixture[str]
) -> None:
    place = ("--account", "111122223333", "--region", REGION)
    assert main(["--config", str(volumes.file), "iam-policy", "--with-snapshots", *place]) == 0
    statements = json.loads(capsys.readouterr().out)["Statement"]
    (making,) = [each for each in statements if each["Action"] == ["ec2:CreateSnapshot"]]
    start = f"arn:aws:ec2:{REGION}"
    volumes_named = [f"{start}:111122223333:volume/{each}" for each in sorted(volumes.ids)]
    assert making["Resource"] == sorted([*volumes_named, f"{start}::snapshot/*"])


def test_agent_runs_a_pass_of_the_schedule_as_a_child_process(
    volumes: Volumes, agent: FakeAgent, socket_path: Path, tmp_path: Path
) -> None:
    agent.statuses = [BOTH]
    text = volumes.file.read_text() + '[hierarchy.groupware.backup]\nevery = "24h"\n'
    config = msgspec.structs.replace(agent.config(), text=text)
    agent.config = lambda: config

    async def run_pass() -> tuple[str, str]:
        schedule = BackupSchedule(make_context("db-01", rpc=Mock()), Runner(tmp_path / "output"))
        return await schedule._run(100, "agent.backups.schedule", socket_path, "groupware", "lead")

    output, error = asyncio.run(run_pass())
    assert not error
    report = msgspec.json.decode(output, type=PassReport)
    assert report.errors == {}
    assert [backup.id for backup in report.backups["backup"]] == list(volumes.complete_snapshots())
