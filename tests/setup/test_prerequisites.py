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
*"== 15"*) {ensurepip} && [ {minor} = 15 ] ;;
*">= 10"*) {ensurepip} && [ {minor} -ge 10 ] ;;
*) echo "$0 $*" ;;
esac
"""


class Host:
    """A host with a checkout, on which an ordinary user runs the setup script."""

    def __init__(self, folder: Path, *programs: str) -> None:
        self.folder = folder
        for name in ("bin", "requirements", ".git"):
            (folder / name).mkdir()
        (folder / "bin/dirname").symlink_to(shutil.which("dirname") or "dirname")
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

    def prepare_download(self) -> None:
        """Add stand-ins for the conda client's Python, and for the interpreter that it then installs."""
        for name in ("build/conda/bin", ".python/bin"):
            (self.folder / name).mkdir(parents=True)
        self.add_python(15, "../fetched")
        self.add("../build/conda/bin/python", 'echo "conda $*"; /bin/cp fetched .python/bin/python3.15')

    def set_up(self, target: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run the setup script, with this host's files in the place of the real ones."""
        text = (PROJECT / "requirements/bootstrap.sh").read_text()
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


@pytest.mark.parametrize(
    ("system", "minor", "missing"),
    [
        ("Debian, Ubuntu", 0, "python3-venv git make elfutils"),
        ("Debian, Ubuntu", 13, "python3-venv git make elfutils"),
        ("Amazon Linux 2023, RHEL 9", 9, "python3.11 git make elfutils rpm-build"),
        ("RHEL 10", 12, "git make elfutils rpm-build"),
    ],
)
def test_bare_host_gets_one_command_which_the_manual_includes(tmp_path, system, minor, missing) -> None:
    is_debian = "Debian" in system
    host = Host(tmp_path, *(["apt-get", "dpkg-deb"] if is_debian else ["dnf"]))
    if minor:
        host.add_python(minor, has_venv=not is_debian)
    assert host.read_advice("packages") == f"{APT if is_debian else DNF} {missing}"
    page = (PROJECT / "docs/reference/packages.md").read_text()
    (line,) = re.findall(rf"(?m)^\| {system} \| `(.*?)`", page)
    assert set(missing.split()) <= set(line.split())


def test_older_python_is_rejected_in_one_sentence_until_make_python_has_run(tmp_path: Path) -> None:
    host = Host(tmp_path, "apt-get")
    host.add_python(14)
    host.prepare_download()
    done = host.set_up("test")
    assert (done.returncode, done.stdout) == (1, "")
    assert re.fullmatch(
        r"setup: Python 3\.15 .* python3 is Python 3\.14\.2, .*`make python`.*\n", done.stderr
    )
    assert "--require-hashes" in host.set_up("python").stdout
    assert host.set_up("test").stdout == ".python/bin/python3.15 -B requirements/prepare.py test\n"


@pytest.mark.parametrize(("minor", "python"), [(11, ".python/bin/python3.15"), (15, "bin/python3")])
def test_build_fetches_python_only_if_the_host_lacks_it(tmp_path: Path, minor: int, python: str) -> None:
    host = Host(tmp_path, "dnf", "git", "make", "eu-strip", "rpmbuild")
    host.add_python(minor)
    host.prepare_download()
    output = host.set_up("packages").stdout
    assert output.endswith(f"{python} -B requirements/prepare.py packages\n")
    assert ("requirements/interpreter.py" in output) is (minor != 15)


def test_build_without_history_needs_no_git(tmp_path: Path) -> None:
    host = Host(tmp_path, "apt-get", "dpkg-deb", "make", "eu-strip")
    host.add_python(15)
    assert host.read_advice("packages") == f"{APT} git"
    assert host.set_up("packages", SOURCE_DATE_EPOCH="1").returncode == 0
    (tmp_path / ".git").rmdir()
    assert host.set_up("packages").returncode == 0


@pytest.mark.parametrize("succeeds", [True, False])
def test_root_installs_all_build_tools_with_one_command(tmp_path: Path, succeeds: bool) -> None:
    host = Host(tmp_path, "dpkg-deb", "eu-strip")
    host.add_python(15)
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
