"""Tests that setup reports everything that a bare host lacks at once, and that the manual's lines install it.

Each host is a directory of stand-in programs, which is the setup script's whole PATH.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from requirements import prepare
from tests.machines.machine import PROJECT

APT = "sudo apt-get update && sudo apt-get install -y --no-install-recommends"
DNF = "sudo dnf install -y"
PYTHON = """
case "$*" in
-V) echo Python 3.{minor}.2 ;;
*ensurepip) {ensurepip} ;;
*-venv*) echo python3.{minor}-venv ;;
*version_info*) [ {minor} -ge 11 ] ;;
*) echo "${{0##*/}} $*" ;;
esac
"""


class Host:
    """A host with a checkout, on which an ordinary user runs the setup script."""

    def __init__(self, folder: Path, *programs: str, release: str = "") -> None:
        self.folder = folder
        for name in ("bin", "requirements", ".git"):
            (folder / name).mkdir()
        (folder / "bin/dirname").symlink_to(shutil.which("dirname") or "dirname")
        platform, _, version = release.partition(" ")
        (folder / "os-release").write_text(f'PLATFORM_ID="platform:{platform}"\nVERSION_ID="{version}"\n')
        self.add("id", "echo 1000")
        for program in programs:
            self.add(program, "exit 1")

    def add(self, program: str, script: str) -> None:
        """Install a stand-in for a program."""
        (self.folder / "bin" / program).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / "bin" / program).chmod(0o755)

    def add_python(self, minor: int, program: str = "python3", *, has_venv: bool = True) -> None:
        """Install a stand-in for Python, which prints its arguments instead of running a script."""
        self.add(program, PYTHON.format(minor=minor, ensurepip="true" if has_venv else "false"))

    def set_up(self, target: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run the setup script, with this host's files in the place of the real ones."""
        text = (PROJECT / "requirements/bootstrap.sh").read_text()
        text = text.replace("/usr/bin/python3", str(self.folder / "bin/python3"))
        text = text.replace("/etc/os-release", str(self.folder / "os-release"))
        command = ["/bin/sh", "-c", text, str(self.folder / "requirements/bootstrap.sh"), target]
        environment = {"PATH": str(self.folder / "bin"), **variables}
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=60, check=False
        )

    def read_advice(self, target: str) -> str:
        """Return the only command that a failed setup suggests."""
        done = self.set_up(target)
        assert done.returncode == 1
        (command,) = re.findall(r"install them with: (.*)", done.stderr)
        return str(command)


@pytest.mark.parametrize(("minor", "venv"), [(0, "python3-venv"), (13, "python3.13-venv")])
def test_bare_debian_gets_one_command_for_all_build_tools(tmp_path: Path, minor: int, venv: str) -> None:
    host = Host(tmp_path, "apt-get", "dpkg-deb")
    if minor:
        host.add_python(minor, has_venv=False)
    assert host.read_advice("packages") == f"{APT} {venv} git make"


@pytest.mark.parametrize(
    ("release", "python"),
    [
        ("al2023 2023", "python3.11"),
        ("el9 9.2", "python3.11"),
        ("el9 9.4", "python3.12"),
        ("el9 9.7", "python3.12"),
        ("el9 9.8", "python3.14"),
        ("el9 9.10", "python3.14"),
        ("el9 9", "python3.14"),  # CentOS Stream has no minor version.
    ],
)
def test_bare_rpm_host_gets_one_command_with_supported_python(
    tmp_path: Path, release: str, python: str
) -> None:
    host = Host(tmp_path, "dnf", release=release)
    host.add_python(9)
    assert host.read_advice("packages") == f"{DNF} {python} git make rpm-build"


@pytest.mark.parametrize(
    ("system", "release", "minor"),
    [
        ("Debian, Ubuntu", "", 0),
        ("Amazon Linux 2023", "al2023 2023", 9),
        ("RHEL 9", "el9 9.8", 9),
        ("RHEL 10", "el10 10.0", 12),
    ],
)
def test_manual_installs_all_that_setup_asks_for(
    tmp_path: Path, system: str, release: str, minor: int
) -> None:
    host = Host(tmp_path, *(["dnf"] if release else ["apt-get", "dpkg-deb"]), release=release)
    if minor:
        host.add_python(minor)
    packages = host.read_advice("packages").removeprefix(APT).removeprefix(DNF).split()
    page = (PROJECT / "docs/reference/packages.md").read_text()
    (line,) = re.findall(rf"(?m)^\| {system} \| `(.*?)`", page)
    assert set(packages) <= set(line.split())


@pytest.mark.parametrize(
    ("manager", "advice"), [("apt-get", f"{APT} python3.11-venv"), ("dnf", f"{DNF} python3.11")]
)
def test_outdated_python_is_rejected_with_upgrade_hint(tmp_path: Path, manager: str, advice: str) -> None:
    host = Host(tmp_path, manager)
    host.add_python(9)
    assert "Python 3.11 or newer is needed, and python3 is Python 3.9.2" in host.set_up("demo").stderr
    assert host.read_advice("demo") == advice


def test_rhel_9_uses_retired_python_only_if_it_has_no_other(tmp_path: Path) -> None:
    host = Host(tmp_path, "dnf", "git", "make", "rpmbuild", release="el9 9.8")
    host.add_python(9)
    for minor in (11, 12, 14, 15):
        host.add_python(minor, f"python3.{minor}")
        assert host.set_up("packages").stdout == f"python3.{minor} -B requirements/prepare.py packages\n"


def test_build_without_history_needs_no_git(tmp_path: Path) -> None:
    host = Host(tmp_path, "apt-get", "dpkg-deb", "make")
    host.add_python(11)
    assert host.read_advice("packages") == f"{APT} git"
    assert host.set_up("packages", SOURCE_DATE_EPOCH="1").returncode == 0
    (tmp_path / ".git").rmdir()
    assert host.set_up("packages").returncode == 0


@pytest.mark.parametrize("succeeds", [True, False])
def test_root_installs_all_build_tools_with_one_command(tmp_path: Path, succeeds: bool) -> None:
    host = Host(tmp_path, "dpkg-deb")
    host.add_python(11)
    host.add("id", "echo 0")
    install = 'for name in git make; do /bin/ln -s id "bin/$name"; done' if succeeds else "exit 100"
    host.add("apt-get", f'echo "$*" >>calls; [ "$1" = update ] || {install}')
    done = host.set_up("packages")
    assert (tmp_path / "calls").read_text() == "update -qq\ninstall -y --no-install-recommends git make\n"
    assert done.returncode == (0 if succeeds else 1)
    assert (f"{APT} git make" in done.stderr) is not succeeds


def test_advice_for_other_targets_updates_package_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Host(tmp_path, "apt-get")
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(
        prepare.SetupError, match=r"sudo apt-get update && sudo apt-get install -y nftables zsh$"
    ):
        prepare.install_debian(["nftables", "zsh"])
