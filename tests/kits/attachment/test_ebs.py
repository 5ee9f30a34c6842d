"""Tests specific to the `ebs` kit. Behaviour shared with `eni` is tested in test_actions.py."""

from pathlib import Path

import pytest

from agent.config.errors import BadParameter
from recovery_kits.contract import KitError
from recovery_kits.ebs import EbsParameters
from tests.aws_server import Rule
from tests.kits.attachment.fake_volume import CLAIM, FakeVolume
from tests.kits.attachment.harness import Zone
from tests.kits.aws_harness import ExpiringAuthority
from tests.kits.fakes import command_failure

pytestmark = pytest.mark.slow


def test_multi_attach_volume_is_rejected_with_reason(zone: Zone, tmp_path: Path) -> None:
    shared = FakeVolume(zone, tmp_path, VolumeType="io2", Iops=100, MultiAttachEnabled=True)
    with pytest.raises(KitError, match="another node could write to it"):
        shared.restore("db-03")
    assert zone.changes() == []
    (finding,) = shared.validate("db-03")
    assert "Multi-Attach" in finding.problem


def test_device_link_accepts_only_paths_under_dev(disk: FakeVolume) -> None:
    disk.hide("db-03")
    (disk.root("db-03") / "dev/xvdf").touch()
    disk.restore("db-03", device_link=Path("/dev/xvdf"))
    for outside in ("/mnt/xvdf", "/dev/../mnt/xvdf"):
        with pytest.raises(
            BadParameter, match=f"device_link: {outside} is not allowed; use a path under /dev"
        ):
            EbsParameters(volume=disk.id, device_link=Path(outside))


def test_remove_flushes_unused_device_and_leaves_it_attached(disk: FakeVolume, zone: Zone) -> None:
    disk.attach("db-01")
    for _ in range(2):
        disk.remove("db-01")
    device = str(disk.device("db-01"))
    commands = [call[-2:] if call[0] == "blockdev" else call[-1:] for call in disk.run.calls]
    assert commands == [(device,), ("--flushbufs", device)] * 2
    assert zone.operations() == []
    assert disk.attached_to() == "db-01"


def test_remove_fails_while_device_is_in_use(disk: FakeVolume, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recovery_kits.ebs.kit.CLAIM_GRACE_S", 0.0)
    disk.run.respond(*CLAIM, response=command_failure("python", output="Device or resource busy"))
    with pytest.raises(KitError, match=r"still in use on this node: .*Device or resource busy"):
        disk.remove("db-01")
    assert not [call for call in disk.run.calls if call[0] == "blockdev"]


def test_remove_fails_when_flush_fails(disk: FakeVolume) -> None:
    disk.run.respond(
        "blockdev", "--flushbufs", response=command_failure("blockdev", output="Input/output error")
    )
    with pytest.raises(KitError, match="Input/output error"):
        disk.remove("db-01")


def test_detach_on_remove_detaches_only_from_local_node(disk: FakeVolume, zone: Zone) -> None:
    disk.attach("db-01")
    disk.remove("db-01", detach_on_remove=True)
    assert zone.operations() == ["DetachVolume"]
    assert disk.attached_to() is None
    disk.attach("db-03")
    disk.remove("db-01", detach_on_remove=True)  # db-03 has already taken the volume.
    assert disk.attached_to() == "db-03"
    assert "stays attached for now: DetachVolume: InvalidAttachment.NotFound" in zone.logged[-1]


def test_detach_on_remove_is_best_effort_and_needs_authority(disk: FakeVolume, zone: Zone) -> None:
    disk.attach("db-01")
    disk.remove("db-01", authority=ExpiringAuthority(0), detach_on_remove=True)
    assert zone.changes() == []
    assert "NoAuthority" in zone.logged[-1]
    rules = Rule(fault="error"), Rule(fault="hang"), Rule(fault="drop-before"), Rule(fault="drop-after")
    for number, rule in enumerate(rules, start=1):
        zone.server.control.set_faults(rule)
        disk.remove("db-01", detach_on_remove=True)
        assert "stays attached for now" in zone.logged[-1]
        assert zone.operations() == ["DetachVolume"] * number


def test_validate_reports_device_name_in_use(disk: FakeVolume, zone: Zone, tmp_path: Path) -> None:
    other = FakeVolume(zone, tmp_path / "other")
    other.attach("db-03")
    (finding,) = disk.validate("db-03")
    assert finding.problem == f"{other.id} already uses device name /dev/sdf on {zone.instances['db-03']}"
    assert disk.validate("db-03", device_name="/dev/sdg") == []


def test_restore_rejects_volume_in_error_state(disk: FakeVolume, zone: Zone) -> None:
    with (
        zone.stub_response("describe_volumes", disk.describe_response(State="error")),
        pytest.raises(KitError, match="its state is error"),
    ):
        disk.restore("db-03")
    assert zone.changes() == []
