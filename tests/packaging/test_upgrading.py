"""From the released version to this one, under a systemd: also by an upgrade that fails and is repeated."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from packages.wheel import version_of
from tests.machines.machine import Machine, wait_until
from tests.packaging import made
from tests.packaging.conftest import Built
from tests.packaging.trying import CONFIG
from tests.released.checkout import RELEASED, NotThere
from tests.support.reset_guard import PROGRAM
from tests.systemd import box
from tests.systemd.box import WITHIN_S, Box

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
    """One machine whose systemd starts the installed agent."""

    def __init__(self, folder: Path, packages: dict[str, Path]) -> None:
        self._machine = Machine("db-01", folder / "logs", disk=folder / "disk")
        self.box = Box(self._machine, self._tree(folder / "tree", packages))

    def begin(self) -> None:
        self._machine.boot()
        self.box.boot()

    def end(self) -> None:
        self._machine.power_off()
        self.box.close()

    def sh(self, script: str, code: int = 0) -> str:
        """What a shell printed there, both ways; it has to end with that code."""
        ended = f'exec 2>&1\n({script}\n) || ended=$?\necho "ended with ${{ended:-0}}"'
        said, _, got = self.box.run("sh", "-c", ended, within_s=WITHIN_S).rpartition("ended with ")
        assert int(got) == code, said
        return said

    def agent(self) -> str:
        """The agent's process; "0" if none runs."""
        return self.box.shown("kagemusha", "MainPID")

    def wait_in_service(self) -> None:
        """Until the agent says so."""
        wait_until(self._in_service, WITHIN_S, "the shop is in service", 0.5)

    def _in_service(self) -> bool:
        said = self.box.run("kage", "--json", "status", check=False)
        return bool(said) and json.loads(said)["hierarchies"][0]["nodes"]["db-01"]["phase"] == "running"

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


@pytest.fixture(params=RELEASED)
def node(built: Built, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Node]:
    if why := box.why_not():
        pytest.skip(why)
    (released,) = made.released(request.param).glob("*.deb")
    node = Node(tmp_path, {"released.deb": released, "new.deb": built.deb})
    try:
        node.begin()
        yield node
    finally:
        node.end()


@pytest.mark.cluster
def test_an_upgrade_leaves_running_what_runs_and_so_does_one_that_fails_and_is_repeated(
    node: Node, built: Built
) -> None:
    config = CONFIG.replace('quorum = "none"', 'quorum = "none"\nstartup_grace = "1s"') + SHOP
    node.sh("dpkg --install /opt/released.deb && kage keygen")
    node.sh(f"cat >/etc/kagemusha/cluster.toml <<'END'\n{config}\nEND\nkage check")
    node.box.run(*PROGRAM, "/etc/kagemusha/cluster.toml")
    node.sh("systemctl enable --now kagemusha")
    node.wait_in_service()
    till, agent = node.sh("cat /run/till.pid"), node.agent()
    identity = node.sh("cd /etc/kagemusha; sha256sum *")

    # A damaged file: dpkg puts the released version back, whose agent goes on.
    node.sh("head -c 9000000 /opt/new.deb >/opt/damaged.deb")
    node.sh("dpkg --install /opt/damaged.deb", code=1)
    assert node.agent() not in ("0", agent)
    node.wait_in_service()

    # A new agent that doesn't start: dpkg says so, and tries again when it is asked to.
    node.sh("cp /etc/kagemusha/cluster.toml /opt; echo 'nam = 1' >>/etc/kagemusha/cluster.toml")
    node.sh("rm -f /var/lib/kagemusha/accepted.json")  # the agent would fall back to this configuration
    said = node.sh("dpkg --install /opt/new.deb", code=1)
    assert "the agent was running before and doesn't start now; what it protects goes on" in said
    node.sh("cp /opt/cluster.toml /etc/kagemusha; dpkg --configure kagemusha")
    node.wait_in_service()
    assert node.sh("kage --version") == f"kage {version_of(built.wheel)}\n"
    node.sh("kage check")

    # The same version once more.
    agent = node.agent()
    node.sh("dpkg --install /opt/new.deb")
    assert node.agent() not in ("0", agent)
    node.wait_in_service()

    assert node.sh("cat /run/till.pid; kill -0 $(cat /run/till.pid)") == till
    assert node.sh("cat /mnt/disk/done") == "restore\n"
    assert node.sh("cd /etc/kagemusha; sha256sum *") == identity


def test_a_clone_without_the_released_version_says_how_to_get_it() -> None:
    with pytest.raises(NotThere, match=r"no commit 0123abc.*git fetch --unshallow"):
        made.released("0123abc")
