"""Runs the `kage` commands of docs/how-to/patch-a-cluster.md on a real mirror, during resyncs."""

import pytest

from tests.lab.mirrored_cluster import WAIT_TIMEOUT_S, MirroredCluster
from tests.lab.test_mirror_incidents import halt_resync_at, start_full_resync
from tests.machines.reference import KAGE, NODES, RUNTIME, environment
from tests.systemd.test_patching import commands

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_800)]

FIRST, SECOND = NODES
FUNCTIONS = f"""
kage() {{ {KAGE} --socket {RUNTIME}/agent.sock "$@"; }}
apt-get() {{ :; }}
systemctl() {{ echo "systemctl $*"; }}
"""


def run(cluster: MirroredCluster, node: str, script: str) -> str:
    argv = ("bash", "-ec", FUNCTIONS + script)
    output = cluster.machines[node].run(*argv, env=environment(node), timeout_s=WAIT_TIMEOUT_S)
    print(f"{node}$ {script}{output}")
    return output


def test_guide_waits_for_resyncs_but_shutdown_does_not(cluster: MirroredCluster) -> None:
    leave, update, reboot, wait = commands("Reboot one node at a time")
    start_full_resync(cluster, FIRST, SECOND, 30)
    run(cluster, FIRST, leave)
    cluster.wait_in_service(SECOND, WAIT_TIMEOUT_S)
    cluster.wait_in_sync(SECOND)

    start_full_resync(cluster, SECOND, FIRST, 30)
    assert run(cluster, FIRST, update + reboot).endswith("systemctl reboot\n")
    assert sorted(cluster.hierarchy(SECOND).in_sync) == list(NODES)
    cluster.power_cut(FIRST)
    cluster.start(FIRST)
    assert f"{FIRST}  ready" in run(cluster, FIRST, wait)

    cluster.wait_equalized(SECOND)
    halt_resync_at(cluster, SECOND, 20)
    start_full_resync(cluster, SECOND, FIRST, 10)
    for node in NODES:  # This is the command of kagemusha-shutdown.service. The resync would never end.
        run(cluster, node, "SERVICE_RESULT=success kage leave --force --timeout 5min\n")
    assert "active" not in cluster.machines[SECOND].read("/proc/mdstat")
