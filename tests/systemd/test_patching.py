"""Runs the commands of docs/how-to/patch-a-cluster.md on three nodes under systemd."""

import re
import textwrap
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT, wait_until
from tests.support.capabilities import SYSTEMD, require
from tests.support.reset_guard import PROGRAM
from tests.systemd.systemd_container import TIMEOUT_S
from tests.systemd.unit_cluster import TILL, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1_800)]

NODES = OWNER, STANDBY, THIRD = ("db-01", "db-02", "db-03")
DEAD_AFTER_S = 4
SLOW_STOP_S = 20  # This is longer than the agent's TimeoutStopSec.
CONFIG = f"""
[cluster]
name = "patching"
quorum = "majority"
dead_after = "{DEAD_AFTER_S}s"
startup_grace = "4min"
key_file = "/etc/kagemusha/cluster.key"

[comm_path.eni-0]
priority = 1
db-01 = "10.0.1.4"
db-02 = "10.0.2.4"
db-03 = "10.0.3.4"

[self_fence]
command = ["/bin/sh", "-c", "echo fenced >>/mnt/disk/done"]

[hierarchy.shop]
nodes = ["db-01", "db-02", "db-03"]

[hierarchy.shop.resource.till]
kit = "generic"
id = "till"
restore = "/usr/local/lib/till"
remove = "/usr/local/lib/slow-till"
quick_check = "/usr/local/lib/till"
"""
FILES = {
    "/usr/local/lib/till": TILL.replace("case $", '[ "$KAGE_ACTION" != remove ] || runs || exit 0\ncase $'),
    "/usr/local/lib/slow-till": f"""#!/bin/sh
[ ! -e /run/slow ] || sleep {SLOW_STOP_S}
exec /usr/local/lib/till""",
    # The state must survive a reboot of the container.
    "/etc/systemd/system/kagemusha.service.d/state.conf": """[Service]
ExecStart=
ExecStart=/usr/bin/kage agent --state-dir /mnt/disk/state""",
    # An installation runs the package's own scripts, and takes longer than a lease.
    "/usr/local/lib/common.sh": (PROJECT / "packages/scripts/common.sh").read_text(),
    "/usr/local/bin/apt-get": f"""#!/bin/sh -e
[ "$1" = install ] || exit 0
. /usr/local/lib/common.sh
pause_agent
sleep {DEAD_AFTER_S + 1}
resume_agent""",
}


def commands(section: str) -> list[str]:
    """Return the shell blocks of a section of the page."""
    page = (PROJECT / "docs/how-to/patch-a-cluster.md").read_text()
    text = page.split(f"\n## {section}\n")[1].split("\n## ")[0]
    return [textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?) *```", text, re.DOTALL)]


def in_parallel(action: Callable[[str], object], *nodes: str) -> None:
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(action, nodes))


def reboot(cluster: Cluster, node: str, script: str) -> None:
    """Run a script that reboots the node, and wait until its container has stopped."""
    box = cluster.boxes[node]
    box.run("sh", "-ec", script, check=False)  # The shutdown may end the shell.
    wait_until(lambda: not box.is_running, TIMEOUT_S, f"{node} is off", 0.1)


def boot(cluster: Cluster, node: str) -> None:
    """Boot a container with a new boot id, and start its agent."""
    box = cluster.boxes[node]
    box.machine.power_off()
    box.machine.boot()
    cluster.network.plug_in(box.machine)
    box.boot()
    box.run(
        "sh", "-ec", f"echo {uuid.uuid4()} >/run/id; mount --bind /run/id /proc/sys/kernel/random/boot_id"
    )
    box.run(*PROGRAM, "/etc/kagemusha/cluster.toml")
    box.run("systemctl", "enable", "--now", "kagemusha")


def actions(cluster: Cluster) -> dict[str, list[str]]:
    """Return the restores, removes and self-fences of each node that has had any."""
    return {node: cluster.logged_actions(node) for node in NODES if (cluster.folder / node / "done").exists()}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    require(SYSTEMD)
    started = Cluster(tmp_path, CONFIG, FILES, NODES)
    try:
        started.start()
        started.wait_runs_on(OWNER, OWNER)
        yield started
    finally:
        started.stop()


@pytest.mark.long
def test_parallel_upgrade_and_reboot_of_owner_reset_no_node(cluster: Cluster) -> None:
    (install,) = commands("Upgrade only the agent")
    leave, update, restart, wait = commands("Reboot one node at a time")
    application = cluster.application_pid(OWNER)

    in_parallel(lambda node: cluster.boxes[node].run("sh", "-ec", install), STANDBY, THIRD)
    cluster.boxes[OWNER].run("sh", "-ec", wait)
    assert cluster.application_pid(OWNER) == application
    assert actions(cluster) == {OWNER: ["restore"]}

    cluster.boxes[OWNER].run("sh", "-ec", leave)
    cluster.boxes[OWNER].run("sh", "-ec", update)
    reboot(cluster, OWNER, restart)
    boot(cluster, OWNER)
    cluster.boxes[OWNER].run("sh", "-ec", wait)
    assert actions(cluster) == {OWNER: ["restore", "remove"], STANDBY: ["restore"]}


@pytest.mark.long
def test_parallel_reboot_waits_for_slow_stop(cluster: Cluster) -> None:
    (command,) = commands("Reboot all nodes at once")
    cluster.boxes[OWNER].run("touch", "/run/slow")

    def reboot_during_stop(node: str) -> None:
        if node != OWNER:
            wait_until(lambda: cluster.active_node(node) is None, TIMEOUT_S, "the owner is stopping", 0.1)
        reboot(cluster, node, command)
        assert actions(cluster) == {OWNER: ["restore", "remove"]}, f"when {node} went down"

    in_parallel(reboot_during_stop, *NODES)
    in_parallel(lambda node: boot(cluster, node), *NODES)
    cluster.wait_runs_on(OWNER, OWNER)
    assert actions(cluster) == {OWNER: ["restore", "remove", "restore"]}
