"""Unit tests of the `filesystem` kit that do not mount anything."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from agent.config.errors import BadParameter
from agent.core.enums import Health
from recovery_kits.contract import CommandFailed
from recovery_kits.filesystem import FilesystemKit, validation
from recovery_kits.filesystem.device import FilesystemParameters
from recovery_kits.filesystem.mounts import Mount, deepest_first, top_mount
from recovery_kits.filesystem.unmount import device_busy_reason
from recovery_kits.filesystem.validation import findings
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner, command_failure
from tests.support.mountinfo import parse_mountinfo

MOUNTINFO = """\
22 1 259:2 / / rw,relatime shared:1 - ext4 /dev/root rw,discard
36 22 259:1 / /mnt/DIR1 rw,noatime shared:7 master:2 - xfs /dev/nvme1n1p1 rw,attr2
37 36 0:40 / /mnt/DIR1/a\\040b\\134c rw - tmpfs tmp\\043fs ro,size=1m
38 22 0:41 /sub /mnt/DIR10 ro - tmpfs  rw
"""


def test_parse_mountinfo_handles_optional_fields_and_escapes() -> None:
    _, data, nested, bind = parse_mountinfo(MOUNTINFO)
    assert data == Mount("259:1", "/", "/mnt/DIR1", read_only=False, type="xfs", source="/dev/nvme1n1p1")
    assert (nested.mount_point, nested.source, nested.read_only) == ("/mnt/DIR1/a b\\c", "tmp#fs", True)
    assert (bind.root, bind.source, bind.read_only) == ("/sub", "", True)


@pytest.mark.parametrize("line", ["nonsense", "22 1 259:2 / / rw - ", "22 1 259:2 / - ext4 /dev/root rw"])
def test_parse_mountinfo_rejects_malformed_line(line: str) -> None:
    with pytest.raises(ValueError, match="malformed line in mountinfo"):
        parse_mountinfo(MOUNTINFO + line)


def test_nested_and_covering_mounts_are_unmounted_first() -> None:
    mounts = parse_mountinfo(MOUNTINFO)
    covering = Mount("0:50", "/", "/mnt/DIR1", read_only=False, type="tmpfs", source="tmpfs")
    order = [mount.source for mount in deepest_first([*mounts[1:3], covering])]
    assert order == ["tmp#fs", "tmpfs", "/dev/nvme1n1p1"]
    assert top_mount([*mounts, covering], "/mnt/DIR1") is covering
    assert not mounts[1].covers("/mnt/DIR10")


@pytest.mark.parametrize(
    ("parameters", "key"),
    [
        ({"mount_point": Path("/")}, "mount_point"),
        ({"mount_point": Path("/mnt/../etc")}, "mount_point"),
        ({"device": "srv", "options": "bind"}, "device"),
        ({"device": "/mnt/DIR1/sub", "options": "bind"}, "device"),
        ({"fsck": True, "type": "xfs"}, "fsck"),
    ],
)
def test_invalid_parameters_are_rejected(parameters: dict[str, Any], key: str) -> None:
    good: dict[str, Any] = {"device": "/dev/sdb", "mount_point": Path("/mnt/DIR1")}
    with pytest.raises(BadParameter) as caught:
        FilesystemParameters(**{**good, **parameters})
    assert caught.value.key == key


@pytest.mark.parametrize(
    ("fstab", "found"),
    [
        ("/dev/sdb /elsewhere xfs defaults 0 2\n", True),
        ("UUID=1 /mnt/DIR1 xfs defaults 0 2\n", True),
        ("UUID=1 /mnt/DIR1/ xfs noauto,x-systemd.automount 0 2\n", True),
        ("/dev/sdb /mnt/DIR1 xfs noatime,noauto 0 2\n", False),
        # noauto does not disable automount.
        ("/dev/sdb /mnt/DIR1 xfs noauto,x-systemd.automount 0 2\n", True),
        ("# /dev/sdb /mnt/DIR1 xfs defaults 0 2\n\nUUID=1 / ext4 defaults 0 1\n", False),
    ],
)
def test_validate_reports_fstab_entry_that_mounts_automatically(
    tmp_path: Path, table: ScriptedRunner, fstab: str, found: bool
) -> None:
    (tmp_path / "fstab").write_text(fstab)
    (tmp_path / "point").mkdir()
    text = fstab.replace("/mnt/DIR1", str(tmp_path / "point"))
    (tmp_path / "fstab").write_text(text)
    parameters = FilesystemParameters(device="/dev/sdb", mount_point=tmp_path / "point")
    problems = [finding.problem for finding in asyncio.run(findings(parameters, table, tmp_path / "fstab"))]
    assert any("fstab" in problem for problem in problems) is found


def test_validate_reports_autofs_on_mount_point(
    tmp_path: Path, table: ScriptedRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The autofs mount may come from a systemd automount unit or from an autofs map instead of fstab."""
    mounts = parse_mountinfo(f"36 22 0:50 / {tmp_path} rw - autofs systemd-1 rw,direct\n")
    monkeypatch.setattr(validation, "read_mounts", lambda: mounts)
    parameters = FilesystemParameters(device="/srv", options="bind", mount_point=tmp_path)
    (found,) = asyncio.run(findings(parameters, table, tmp_path / "fstab"))
    assert found.problem == f"{tmp_path} is mounted automatically on access by systemd-1 (autofs)"


@pytest.mark.parametrize(("options", "missing"), [("bind", "a directory"), ("loop", "a file")])
def test_validate_reports_missing_bind_or_loop_source(
    tmp_path: Path, table: ScriptedRunner, options: str, missing: str
) -> None:
    source, point = tmp_path / "source", tmp_path / "point"
    point.mkdir()
    parameters = FilesystemParameters(device=str(source), options=options, mount_point=point)
    (found,) = asyncio.run(findings(parameters, table, tmp_path / "fstab"))
    assert found.problem == f"{source} is not {missing} on this node"
    source.mkdir() if options == "bind" else source.touch()
    assert asyncio.run(findings(parameters, table, tmp_path / "fstab")) == []


@pytest.mark.parametrize(
    ("printed", "health"),
    [
        ("sh: 1: Cannot fork", Health.UNKNOWN),
        (
            "dd: error while loading shared libraries: libc.so.6: Too many open files in system",
            Health.UNKNOWN,
        ),
        ("dd: error writing 'standard output': Input/output error", Health.FAILED),
    ],
)
def test_check_is_unknown_on_resource_exhaustion_but_fails_on_io_error(
    table: ScriptedRunner, printed: str, health: Health
) -> None:
    parameters = FilesystemParameters(device="proc", mount_point=Path("/proc"), type="proc")
    table.respond("sh", response=command_failure("sh", code=2, output=printed))
    check = asyncio.run(FilesystemKit(parameters, tools(table)).quick_check())
    assert (check.health, check.why.endswith(printed)) == (health, True)


def test_device_counts_as_in_use_when_probe_fails(table: ScriptedRunner) -> None:
    table.respond(response=command_failure(output="Device or resource busy\n"))
    assert asyncio.run(device_busy_reason("/dev/sdb", tools(table), grace_s=0)) == "Device or resource busy"
    table.respond(response=FileNotFoundError(2, "no python"))
    assert asyncio.run(device_busy_reason("/dev/sdb", tools(table), grace_s=0))
    table.respond(response=CommandFailed(("python",), 1, ""))
    assert asyncio.run(device_busy_reason("/dev/sdb", tools(table), grace_s=0))
    table.respond()
    assert asyncio.run(device_busy_reason("/dev/sdb", tools(table), grace_s=0)) == ""
