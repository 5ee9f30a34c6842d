"""Tests of the advice on how to install a missing program."""

import re
from pathlib import Path

import pytest

from agent.system import package_hints
from agent.system.package_hints import install_hint, read_family

ROOT = Path(__file__).parents[2]
DEBIAN = "ID=debian\n"
UBUNTU = "ID=ubuntu\nID_LIKE=debian\n"
RHEL = 'ID="rhel"\nID_LIKE="fedora"\n'
ROCKY = 'ID="rocky"\r\nID_LIKE="rhel centos fedora"\r\n'
AMAZON = 'ID="amzn"\nID_LIKE="fedora"\nVERSION_ID="2023"\n'
SUSE = 'NAME="not debian"\nID="sles"\nID_LIKE="suse"\n'


@pytest.mark.parametrize(
    ("os_release", "programs", "expected"),
    [
        (DEBIAN, "ip bridge", "run `apt-get install iproute2`"),
        (UBUNTU, "mount findfs", "run `apt-get install mount util-linux`"),
        (RHEL, "mount findfs", "run `dnf install util-linux`"),
        (ROCKY, "dmsetup rpc.nfsd", "run `dnf install device-mapper nfs-utils`"),
        (AMAZON, "ip", "run `dnf install iproute`"),
        (DEBIAN, "fence_aws", "run `apt-get install fence-agents`"),
        (RHEL, "fence_aws", "run `dnf install /usr/sbin/fence_aws`"),
        (DEBIAN, "/opt/fence_mine", "install the package that provides /opt/fence_mine"),
        (RHEL, "docker", "install the package that provides docker"),
        (SUSE, "ip bridge", "install the package that provides ip and bridge"),
    ],
)
def test_hint_names_package_manager_and_package_of_host(
    tmp_path, monkeypatch, os_release, programs, expected
):
    (tmp_path / "os-release").write_text(os_release)
    monkeypatch.setattr(package_hints, "FAMILY", read_family(tmp_path / "os-release"))
    assert install_hint(*programs.split()) == expected


def test_host_without_os_release_has_no_family(tmp_path):
    assert read_family(tmp_path / "missing") is None


@pytest.mark.parametrize(
    ("family", "expected"),
    [
        ("debian", "run `apt-get install postgresql-15`"),
        ("amazon", "run `dnf install postgresql15-server`"),
        ("redhat", "install the package that provides postgres 15"),
    ],
)
def test_hint_for_postgresql_names_version(monkeypatch, family, expected):
    monkeypatch.setattr(package_hints, "FAMILY", family)
    assert install_hint("postgres", version="15") == expected


def test_no_other_module_spells_out_an_install_command():
    command = re.compile(r"\b(apt|apt-get|dnf|yum) install [a-z]")
    files = [path for package in ("agent", "recovery_kits") for path in (ROOT / package).rglob("*.py")]
    assert [path.name for path in files if command.search(path.read_text())] == ["package_hints.py"]
