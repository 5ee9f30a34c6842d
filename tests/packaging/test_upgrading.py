"""Tests of a package upgrade from each release under a real systemd, including failed and repeated
upgrades.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from packages.wheel import wheel_version
from tests.machines.machine import Machine, wait_until
from tests.packaging import build_cache
from tests.packaging.conftest import BuildArtifacts
from tests.packaging.smoke import CONFIG
from tests.released.checkout import RELEASED, ReleaseNotFoundError
from tests.support.capabilities import SYSTEMD, require
from tests.support.reset_guard import PROGRAM
from tests.support.suites import newest_in_ci
from tests.systemd.systemd_container import TIMEOUT_S, SystemdContainer

SHOP = """
[hierarchy.shop]
nodes = ["db-01", "db-02"]

[hierarchy.shop.resource.till]
kit = "generic"
id = "till"
restore = "/usr/local/lib/till"
remove = "/usr/local/lib/till"
quick_check = "/usr/local/lib/till"
check_interval = "1s"
"""
TILL = """#!/bin/sh
case $KAGE_ACTION in
restore) setsid sleep infinity & echo $! >/run/till.pid ;;
remove) kill "$(cat /run/till.pid)" ;;
*) kill -0 "$(cat /run/till.pid)"; exit ;;
esac
echo "$KAGE_ACTION" >>/mnt/disk/done
"""


class Node:
    """A systemd container that runs the agent from an installed package."""

    def __init__(self, folder: Path, packages: dict[str, Path]) -> None:
        self._machine = Machine("db-01", folder / "logs", disk=folder / "disk")
        self.box = SystemdContainer(self._machine, self._tree(folder / "tree", packages))

    def start(self) -> None:
        self._machine.boot()
        self.box.boot()

    def stop(self) -> None:
        self._machine.power_off()
        self.box.close()

    def sh(self, script: str, code: int = 0) -> str:
        """Run `script`, assert that it exits with `code`, and return its stdout and stderr combined."""
        wrapper = f'exec 2>&1\n({script}\n) || ended=$?\necho "ended with ${{ended:-0}}"'
        output, _, status = self.box.run("sh", "-c", wrapper, timeout_s=TIMEOUT_S).rpartition("ended with ")
        assert int(status) == code, output
        return output

    def agent_pid(self) -> str:
        """Return the agent's PID, or "0" if the agent is not running."""
        return self.box.unit_property("kagemusha", "MainPID")

    def wait_in_service(self) -> None:
        """Wait until the agent reports that the hierarchy is running."""
        wait_until(self._in_service, TIMEOUT_S, "the shop is in service", 0.5)

    def _in_service(self) -> bool:
        output = self.box.run("kage", "--json", "status", check=False)
        return bool(output) and json.loads(output)["hierarchies"][0]["nodes"]["db-01"]["phase"] == "running"

    @staticmethod
    def _tree(tree: Path, packages: dict[str, Path]) -> Path:
        (tree / "usr/local/lib").mkdir(parents=True)
        (tree / "usr/local/lib/till").write_text(TILL)
        (tree / "usr/local/lib/till").chmod(0o755)
        (tree / "etc").mkdir()
        (tree / "etc/hostname").write_text("db-01\n")
        (tree / "opt").mkdir()
        for name, package in packages.items():
            shutil.copyfile(package, tree / "opt" / name)
        return tree


@pytest.fixture(params=newest_in_ci(RELEASED))
def node(built: BuildArtifacts, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Node]:
    require(SYSTEMD)
    (released,) = build_cache.released(request.param).glob("*.deb")
    node = Node(tmp_path, {"released.deb": released, "new.deb": built.deb})
    try:
        node.start()
        yield node
    finally:
        node.stop()


@pytest.mark.cluster
def test_application_keeps_running_through_failed_and_repeated_upgrades(
    node: Node, built: BuildArtifacts
) -> None:
    config = CONFIG.replace('quorum = "none"', 'quorum = "none"\nstartup_grace = "1s"') + SHOP
    node.sh("cd /opt; dpkg --compare-versions $(dpkg -f released.deb Version) lt $(dpkg -f new.deb Version)")
    node.sh("dpkg --install /opt/released.deb && kage keygen")
    node.sh(f"cat >/etc/kagemusha/cluster.toml <<'END'\n{config}\nEND\nkage check")
    node.box.run(*PROGRAM, "/etc/kagemusha/cluster.toml")
    node.sh("systemctl enable --now kagemusha")
    node.wait_in_service()
    till, agent = node.sh("cat /run/till.pid"), node.agent_pid()
    identity = node.sh("cd /etc/kagemusha; sha256sum *")

    # The unpacked package plans the upgrade with its own code, beside the released agent.
    node.sh("cd /opt; dpkg-deb --extract new.deb new")
    plan = node.sh("cd /opt; new/opt/kagemusha/bin/python -I new/opt/kagemusha/bin/kage upgrade --plan")
    assert "# db-01, " in plan
    assert "cannot be checked" not in plan

    # With a corrupt package, dpkg rolls back to the released version and restarts its agent.
    node.sh("head -c 9000000 /opt/new.deb >/opt/damaged.deb")
    node.sh("dpkg --install /opt/damaged.deb", code=1)
    assert node.agent_pid() not in ("0", agent)
    node.wait_in_service()

    # If the new agent does not start, dpkg reports an error, and `dpkg --configure` retries.
    node.sh("cp /etc/kagemusha/cluster.toml /opt; echo 'nam = 1' >>/etc/kagemusha/cluster.toml")
    # The agent would otherwise fall back to this configuration.
    node.sh("rm -f /var/lib/kagemusha/accepted.json")
    said = node.sh("dpkg --install /opt/new.deb", code=1)
    assert "failed to start after the upgrade. The protected applications keep running" in said
    node.sh("cp /opt/cluster.toml /etc/kagemusha; dpkg --configure kagemusha")
    node.wait_in_service()
    assert node.sh("kage --version") == f"kage {wheel_version(built.wheel)}\n"
    node.sh("kage check")

    # Reinstall the same version.
    agent = node.agent_pid()
    node.sh("dpkg --install /opt/new.deb")
    assert node.agent_pid() not in ("0", agent)
    node.wait_in_service()

    assert node.sh("cat /run/till.pid; kill -0 $(cat /run/till.pid)") == till
    assert node.sh("cat /mnt/disk/done") == "restore\n"
    assert node.sh("cd /etc/kagemusha; sha256sum *") == identity


def test_missing_release_commit_error_suggests_git_fetch() -> None:
    with pytest.raises(ReleaseNotFoundError, match=r"no commit 0123abc.*git fetch --unshallow"):
        build_cache.released("0123abc")
