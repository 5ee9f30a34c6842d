"""Tests that compare a standby's kernel with the formats on the owner's disks."""

import asyncio
import os
from pathlib import Path

import pytest

from agent.core.ids import Tag
from agent.executor.starts.takeover import Expectations, TakeoverVerifier
from recovery_kits.contract import CommandFailed, Finding
from recovery_kits.linux import kernel, selinux
from recovery_kits.linux.connections import check_reset_support
from recovery_kits.linux.disk_format import DiskFormat, FormatFeature
from tests.kits.fakes import ScriptedRunner, command_failure

RHEL_9_4 = "5.14.0-427.13.1.el9_4.x86_64"


def verify(found: DiskFormat, run: ScriptedRunner | None = None) -> list[Finding]:
    verifier = TakeoverVerifier(run or ScriptedRunner())
    return asyncio.run(verifier.verify({}, Tag("fs"), Expectations(disk_format=found), "db-01"))


@pytest.mark.parametrize(
    ("standby", "owner", "since", "certain"),
    [
        ("6.1.0-59-cloud-amd64 Debian", "6.12.9+deb13", "6.10", [True]),
        ("6.8.0-1021-aws Ubuntu", "6.14.0-1-aws", "6.10", [True]),
        ("6.12.9+deb13 Debian", "7.3.8+deb13", "6.10", []),
        (f"{RHEL_9_4} SMP", "6.12.0-55.el10", "5.19", [False]),
        (f"{RHEL_9_4} SMP", RHEL_9_4, "5.19", []),
        ("5.14.0-503.el9.x86_64 SMP", RHEL_9_4, "5.19", []),
        ("5.14.0-70.el9.x86_64 SMP", RHEL_9_4, "5.19", [False]),
        ("5.15.0-1-aws Ubuntu", RHEL_9_4, "5.19", [True]),
        ("6.12.9+deb13 Debian", "7.3.8+deb13", "", [False]),
        ("7.4.1+deb13 Debian", "7.3.8+deb13", "", []),
    ],
)
def test_missing_feature_is_certain_only_without_backports(
    monkeypatch: pytest.MonkeyPatch, *, standby: str, owner: str, since: str, certain: list[bool]
) -> None:
    release, build = standby.split()
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "db-02", release, build, "x86_64")))
    found = verify(DiskFormat(kernel=owner, features=(FormatFeature("the feature x", since),)))
    assert [finding.certain for finding in found] == certain
    assert all(release in finding.problem and owner in finding.remedy for finding in found)


@pytest.mark.parametrize(("line", "count"), [("# {} is not set", 1), ("{}=y", 0), ("#", 0), (None, 0)])
def test_build_option_is_reported_only_if_known_to_be_off(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, line: str | None, count: int
) -> None:
    monkeypatch.setattr(kernel, "_CONFIGURATIONS", (f"{tmp_path}/{{}}",))
    if line is not None:
        options = ("CONFIG_UNICODE", "CONFIG_INET_DIAG_DESTROY")
        (tmp_path / os.uname().release).write_text("\n".join(map(line.format, options)))
    found = verify(DiskFormat(kernel="6.1", features=(FormatFeature("casefold", "2.6", "CONFIG_UNICODE"),)))
    assert ["without CONFIG_UNICODE" in finding.problem for finding in found] == [True] * count
    assert [finding.note for finding in asyncio.run(check_reset_support())] == [True] * count


def test_filesystem_needs_a_loaded_or_loadable_driver() -> None:
    run = ScriptedRunner()
    run.respond("modprobe", response=command_failure())
    run.respond("modprobe", "--dry-run", "--quiet", "fs-loadable")
    for name in ("proc", "loadable"):
        assert verify(DiskFormat(kernel="6.1", filesystem=name), run) == []
    (finding,) = verify(DiskFormat(kernel="6.1", filesystem="absent"), run)
    assert finding.problem.endswith("has no driver for absent")


@pytest.mark.parametrize("enforce", [0, 1])
def test_unlabelled_filesystem_is_a_note_on_enforcing_standby(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, enforce: int
) -> None:
    (tmp_path / "enforce").write_text(str(enforce))
    monkeypatch.setattr(selinux, "_ENFORCE", tmp_path / "enforce")
    found = verify(DiskFormat(kernel="6.1", unlabelled="/mnt/www"))
    assert [note.note and "`restorecon /mnt/www`" in note.problem for note in found] == [True] * enforce


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ("system_u:object_r:unlabeled_t:s0\n", True),
        ("system_u:object_r:httpd_sys_content_t:s0\n", False),
        (command_failure(output="failed to get security context: No data available"), True),
        (command_failure(output="No such file or directory"), False),
    ],
)
def test_label_is_read_with_stat(response: str | Exception, *, expected: bool) -> None:
    run = ScriptedRunner()
    run.respond("stat", response=response)
    assert asyncio.run(selinux.is_unlabelled("/mnt/www", run)) is expected


@pytest.mark.parametrize(("name", "suffix"), [("kmsg", "; the kernel logged: xfs: Bad value"), ("none", "")])
def test_failed_command_gets_only_new_matching_kernel_warnings(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str, suffix: str
) -> None:
    def fail() -> None:
        with (tmp_path / "kmsg").open("a") as log:
            log.write("6,2,9,-;xfs: loaded\n3,3,9,-;eth0: down\n3,4,9,-;xfs: Bad value\n DEVICE=b9:0\n")
        raise command_failure("mount")

    (tmp_path / "kmsg").write_text("3,1,5,-;xfs: an earlier error\n")
    monkeypatch.setattr(kernel, "_LOG", str(tmp_path / name))
    with pytest.raises(CommandFailed, match=f"it broke{suffix}$"), kernel.explained_by_kernel("^xfs"):
        fail()
