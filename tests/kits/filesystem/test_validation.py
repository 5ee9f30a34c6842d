"""Tests the findings of the `filesystem` kit about programs, the device, the mount point and its label."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from agent.system.files import file_labels
from recovery_kits.contract import Finding
from recovery_kits.filesystem import FilesystemKit, kit, validation
from recovery_kits.filesystem.device import FilesystemParameters
from recovery_kits.linux import selinux
from recovery_kits.systemd import guard
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner

DISK = "/dev/nvme71n1"


@pytest.fixture
def point(tmp_path: Path, table: ScriptedRunner, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return an empty mount point on a host that has all programs, an ext4 disk and no SELinux."""
    monkeypatch.setattr(validation, "find_program", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr(validation, "_is_block_device", lambda path: path == DISK)
    monkeypatch.setattr(kit, "findings", partial(validation.findings, fstab=tmp_path / "fstab"))
    monkeypatch.setattr(guard, "UNITS", tmp_path / "units")
    monkeypatch.setattr(selinux, "is_enforcing", lambda: False)
    monkeypatch.setattr(file_labels, "is_enabled", lambda: False)
    table.respond("blkid", response="ext4\n")
    (tmp_path / "point").mkdir()
    return tmp_path / "point"


def validate(run: ScriptedRunner, point: Path, **settings: Any) -> list[Finding]:
    parameters = FilesystemParameters(mount_point=point, **{"device": DISK} | settings)
    return asyncio.run(FilesystemKit(parameters, tools(run)).validate())


def test_validate_reports_missing_program(
    table: ScriptedRunner, point: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation, "find_program", lambda name: None if name == "umount" else name)
    (finding,) = validate(table, point)
    assert finding.problem == "required programs are not installed: umount"


@pytest.mark.parametrize(
    ("settings", "problems"),
    [
        ({"type": "auto"}, []),
        ({"type": "ext4"}, []),
        ({"type": "xfs"}, [f"the filesystem on {DISK} has the type ext4, not xfs"]),
        ({"device": "/dev/nvme72n1"}, ["/dev/nvme72n1 is not a block device on this node"]),
    ],
)
def test_validate_compares_device_with_configuration(
    table: ScriptedRunner, point: Path, settings: dict[str, str], problems: list[str]
) -> None:
    assert [finding.problem for finding in validate(table, point, **settings)] == problems


def test_validate_reports_mount_point_that_is_no_directory(table: ScriptedRunner, point: Path) -> None:
    (point / "file").touch()
    for name in ("missing", "file"):
        assert [finding.code for finding in validate(table, point / name)] == ["missing-mount-point"]


def test_validate_reports_symbolic_link_in_mount_point(table: ScriptedRunner, point: Path) -> None:
    """The mount table would list the resolved path, so `remove` would not find the mount."""
    (link := point.with_name("link")).symlink_to(point)
    (finding,) = validate(table, link)
    assert finding.remedy == f'set mount_point = "{point}"'


@pytest.mark.parametrize(("guarded", "codes"), [("point", []), ("other", ["hidden-files"])])
def test_validate_tolerates_hidden_files_only_if_unit_requires_mount(
    table: ScriptedRunner, point: Path, guarded: str, codes: list[str]
) -> None:
    (point / "index.html").touch()
    drop_in = guard.UNITS / "web.service.d" / f"{guard.PREFIX}web.service.conf"
    drop_in.parent.mkdir(parents=True)
    drop_in.write_text(f"[Unit]\nConditionPathIsMountPoint={point.with_name(guarded)}\n")
    assert [finding.code for finding in validate(table, point)] == codes


@pytest.mark.parametrize(
    ("is_enforcing", "label", "notes"),
    [(True, "unlabeled_t", [True]), (True, "httpd_sys_content_t", []), (False, "unlabeled_t", [])],
)
def test_validate_notes_missing_label_only_if_selinux_enforces(
    *,
    table: ScriptedRunner,
    point: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_enforcing: bool,
    label: str,
    notes: list[bool],
) -> None:
    monkeypatch.setattr(selinux, "is_enforcing", lambda: is_enforcing)
    table.respond("stat", response=f"system_u:object_r:{label}:s0\n")
    assert [finding.note for finding in validate(table, point)] == notes
