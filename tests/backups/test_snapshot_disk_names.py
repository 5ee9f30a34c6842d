"""Tests that backups find the EBS volumes of disks whose configured names do not contain a volume's ID."""

import json
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.backups import schedule as snapshot_schedule
from agent.backups.restore import command as restore
from agent.backups.volumes import configured_volumes
from agent.cli.setup import doctor
from agent.guided.steps import StepError
from recovery_kits.linux.disks import EBS_MODEL
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import IN_SYNC, TAG, kit_details, source_details, target_details
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback
from tests.backups.restore.test_restore_volumes import FILESYSTEM
from tests.backups.test_mirror_snapshot import BOTH, Volumes, volumes
from tests.cli.conftest import Kage

pytestmark = pytest.mark.slow

__all__ = ["aws_process", "aws_server", "only_loopback", "volumes"]


def use_name(volumes: Volumes, agent: FakeAgent, name: str, **standby: str) -> tuple[str, str]:
    """Configure one name for both nodes, and let each report its volume. Return the option for the file."""
    volumes.write(name, name)
    own, other = ({"path": name, "state": "ok", "volume": volume} for volume in volumes.ids)
    source = kit_details(**json.loads(source_details(**IN_SYNC).text) | {"disk": own})
    agent.details = {"db-01": source, "db-02": target_details(**other | standby)}
    agent.statuses = [BOTH]
    return "--config", str(volumes.file)


@pytest.mark.parametrize("name", ["/dev/nvme1n1", "/dev/sdf", "/dev/disk/by-path/pci-0000:00:1f.0-nvme-1"])
def test_backup_is_taken_and_listed_under_a_name_that_only_its_host_understands(
    volumes: Volumes, agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    config = use_name(volumes, agent, name)
    assert kage("mirror", "snapshot", TAG, *config) == 0
    assert volumes.recorded() == {volumes.ids[1]: set(volumes.ids)}
    capsys.readouterr()
    assert kage("mirror", "backups", "--json", *config) == 0
    assert [backup["id"] for backup in json.loads(capsys.readouterr().out)] == [*volumes.complete_snapshots()]


def test_schedule_takes_a_backup_under_a_name_that_only_its_host_understands(
    volumes: Volumes,
    agent: FakeAgent,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    socket_path: Path,
) -> None:
    use_name(volumes, agent, "/dev/sdf")
    text = volumes.file.read_text() + '\n[hierarchy.groupware.backup]\nevery = "24h"\n'
    monkeypatch.setattr("agent.api.client.AgentClient.config", lambda _: SimpleNamespace(text=text))
    snapshot_schedule.main(str(socket_path), "groupware", "lead")
    assert not json.loads(capsys.readouterr().out).get("errors")
    assert volumes.recorded() == {volumes.ids[1]: set(volumes.ids)}


def test_restore_gets_the_volumes_that_the_nodes_report(
    volumes: Volumes, agent: FakeAgent, kage: Kage, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_name(volumes, agent, "/dev/sdf")
    active = SimpleNamespace(text=volumes.file.read_text() + FILESYSTEM, source="cluster.toml")
    monkeypatch.setattr("agent.api.client.AgentClient.config", lambda _: active)
    monkeypatch.setattr(restore, "_lock_volumes", lambda *_: nullcontext())
    monkeypatch.setattr(restore, "Account", account := Mock(side_effect=StepError("the test ends here")))
    assert kage("mirror", "restore", "groupware", "--test") == 1
    _, _, config, _ = account.call_args.args
    assert list(configured_volumes(config, TAG).values()) == volumes.ids


def test_doctor_checks_the_backups_of_the_volumes_that_the_nodes_report(
    volumes: Volumes,
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    config = use_name(volumes, agent, "/dev/sdf")
    monkeypatch.setattr(doctor, "run_checks", AsyncMock(return_value=[]))
    monkeypatch.setattr(doctor, "run_host_checks", AsyncMock(return_value=([], [])))
    kage("doctor", "--node", "db-01", "--json", *config)
    assert "groupware has no backup schedule" in capsys.readouterr().out


@pytest.mark.parametrize(
    "standby",
    [{"state": "foreign"}, {"state": "in use"}, {"state": ""}, {"path": "/dev/sdg"}, {"volume": ""}],
    ids=["other data", "mounted", "not inspected", "other configuration", "Xen or an older agent"],
)
def test_volume_that_may_not_be_the_replica_is_neither_backed_up_nor_permitted(
    volumes: Volumes,
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    standby: dict[str, str],
) -> None:
    config = use_name(volumes, agent, "/dev/nvme1n1", **standby)
    assert kage("mirror", "snapshot", TAG, *config) == 1
    assert volumes.complete_snapshots() == {}
    capsys.readouterr()
    assert kage("iam-policy", "--with-snapshots", "--account", "1" * 12, *config) == 0
    output = capsys.readouterr()
    assert [volume in output.out for volume in volumes.ids] == [True, False]
    assert f"allows no backup of {TAG} on db-02" in output.err


def test_link_with_a_volume_id_is_preferred_to_the_report_of_its_node(
    volumes: Volumes, agent: FakeAgent, kage: Kage
) -> None:
    serial = volumes.ids[1].replace("-", "")
    link = f"/dev/disk/by-id/nvme-nvme.1d0f-{serial.encode().hex()}-{EBS_MODEL.encode().hex()}-00000001"
    config = use_name(volumes, agent, "/dev/sdf", path=link, volume=volumes.ids[0])
    volumes.write("/dev/sdf", link)
    assert kage("mirror", "snapshot", TAG, *config) == 0
    assert volumes.recorded() == {volumes.ids[1]: set(volumes.ids)}
