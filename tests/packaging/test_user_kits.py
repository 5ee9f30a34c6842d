"""Tests that a user's own kits outlive the Python of the package under which they were installed."""

from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.packaging.conftest import BuildArtifacts, PackageManager
from tests.packaging.kit_wheels import KIT, build_wheel
from tests.packaging.scratch import ScratchRoot

OLD = "/opt/kagemusha/lib/python3.11/site-packages"
KITS = "/opt/kagemusha/kits"


@dataclass(frozen=True)
class Host:
    """A root filesystem whose installed package has the layout of 0.8.0."""

    root: ScratchRoot
    manager: PackageManager
    newer: str
    folder: Path

    def add(self, directory: str, name: str, version: str, files: dict[str, str]) -> None:
        """Install a distribution as pip would."""
        wheel = self.root.copy_in(build_wheel(self.folder, name, version, files))
        self.root.run(
            f"rm -rf {directory}/{name} {directory}/{name}-*; python3 -m zipfile -e {wheel} {directory}"
        )

    def upgrade(self, *, succeeds: bool = True) -> str:
        again = "--replacepkgs" if self.manager.name == "rpm" else ""
        self.root.fake_systemd("active")
        output = self.root.run(f"{'' if succeeds else '!'} {self.manager.upgrade} {again} {self.newer}")
        assert ("stop kagemusha.service" in self.root.systemctl_calls()) is succeeds, output
        return output

    def list_kits(self) -> list[str]:
        return self.root.run(f"ls --almost-all --ignore README {KITS}").split()


@pytest.fixture
def host(root: ScratchRoot, manager: PackageManager, versions: tuple[Path, Path], tmp_path: Path) -> Host:
    older, newer = map(root.copy_in, versions)
    root.run(f"{manager.install} {older}")
    host = Host(root, manager, newer, tmp_path)
    host.add(OLD, "kagemusha", "0.8.0", {"agent/__init__.py": "import cgi"})
    host.add(OLD, "msgspec", "0.23", {"msgspec/_core.cpython-311-x86_64-linux-gnu.so": ""})
    return host


def test_upgrade_copies_a_kit_with_its_libraries_and_leaves_the_originals(host: Host) -> None:
    host.add(
        OLD, "till_client", "2", {"till_client.py": "try:\n    import cgi\nexcept ImportError:\n    pass"}
    )
    host.upgrade()
    assert host.list_kits() == []  # Nothing needs the library yet.

    host.add(OLD, "till", "1", {"till/__init__.py": "import till_client", "till/fast.abi3.so": ""})
    originals = host.root.run(f"find {OLD} -type f -exec sha256sum {{}} +")
    host.upgrade()
    assert host.list_kits() == ["till", "till-1.dist-info", "till_client-2.dist-info", "till_client.py"]
    assert (
        host.root.run(f"diff -r {OLD}/till {KITS}/till; find {OLD} -type f -exec sha256sum {{}} +")
        == originals
    )


def test_upgrade_after_a_downgrade_uses_the_kit_that_was_installed_last(host: Host) -> None:
    host.add(OLD, "till", "1", {"till/__init__.py": ""})
    host.add(KITS, "till", "2", {"till/two.py": ""})
    host.upgrade()
    assert host.list_kits() == ["till", "till-2.dist-info"]
    host.add(OLD, "till", "3", {"till/three.py": ""})
    host.upgrade()
    assert host.root.run(f"ls {KITS}/till") == "three.py\n"
    assert host.list_kits() == ["till", "till-3.dist-info"]


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        ({"till/fast.cpython-311-x86_64-linux-gnu.so": ""}, "is compiled for another Python"),
        ({"till/__init__.py": "import os\nfrom telnetlib import Telnet"}, "__init__.py:2 imports telnetlib"),
    ],
    ids=["binary", "removed-module"],
)
def test_package_refuses_until_an_incompatible_kit_is_replaced(host: Host, files, reason) -> None:
    host.add(OLD, "till", "1", files)
    origin = '{"url": "file:///root/my%20kit", "dir_info": {}}'
    host.root.run(f'echo "$1" >{OLD}/till-1.dist-info/direct_url.json', origin)
    output = host.upgrade(succeeds=False)
    assert reason in output
    assert f"-m pip install --no-deps --upgrade --target {KITS} '/root/my kit'\n" in output
    assert host.list_kits() == []
    host.add(KITS, "till", "2", {"till/fast.cpython-315-x86_64-linux-gnu.so": ""})
    host.upgrade()


def test_package_refuses_if_a_kit_cannot_be_copied(host: Host) -> None:
    host.add(OLD, "till", "1", {"till/__init__.py": "#" * 20_000})
    host.root.run(f"mount -t tmpfs -o size=8k tmpfs {KITS}")
    assert "No space left on device" in host.upgrade(succeeds=False)
    host.root.run(f"mount -o remount,size=1m tmpfs {KITS}")
    host.upgrade()
    assert host.list_kits() == ["till", "till-1.dist-info"]


def test_packaged_pip_installs_updates_and_removes_a_kit_on_a_host_without_python(
    root: ScratchRoot, built: BuildArtifacts, tmp_path: Path
) -> None:
    root.run(f"rm /usr/bin/python3*; dpkg --install {root.copy_in(built.deb)}")
    pip = "/opt/kagemusha/bin/python -m pip --isolated"
    for version in ("1", "2"):
        wheel = build_wheel(
            tmp_path, "till", version, {"till.py": f"{KIT}\nTillKit.summary = 'Till of version {version}'"}
        )
        root.run(f"{pip} install --no-index --no-deps {root.copy_in(wheel)}")
        assert f"Till of version {version}" in root.run("kage kit list")
    assert root.run(f"ls -d {KITS}/till*").split() == [f"{KITS}/till-2.dist-info", f"{KITS}/till.py"]
    root.run(f"{pip} uninstall --yes till")
    assert "Till" not in root.run("kage kit list")


def test_packaged_pip_refuses_to_replace_a_library_of_the_package(
    root: ScratchRoot, built: BuildArtifacts, tmp_path: Path
) -> None:
    root.run(f"dpkg --install {root.copy_in(built.deb)}")
    wheel = root.copy_in(build_wheel(tmp_path, "h11", "0.1", {"h11/__init__.py": ""}))
    output = root.run(f"! /opt/kagemusha/bin/python -m pip --isolated install --no-index --no-deps {wheel}")
    assert "Cannot uninstall h11" in output
    assert "Kagemusha's" in output
    assert root.run(f"ls {KITS}").split() == ["README"]
    assert "/opt/kagemusha" not in root.run("dpkg --verify kagemusha")
