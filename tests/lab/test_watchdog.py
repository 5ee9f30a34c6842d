"""Tests of real agents with the kernel's softdog watchdog, which must fire when required and never
otherwise.
"""

import signal
import time
from collections.abc import Iterator

import pytest

from agent.fencing.guardian import NAME
from tests.aws_server import Rule
from tests.lab.cluster import VmCluster
from tests.lab.uml import UmlGuest
from tests.machines.client import now_s
from tests.machines.reference import NODES, RUNTIME
from tests.support.logs import LOGS

pytestmark = [pytest.mark.long, pytest.mark.cluster]
OWNER, STANDBY = NODES
DEVICE = "/dev/watchdog1"  # The first device is User-Mode Linux's own watchdog, which depends on the host.
TIMEOUT_S = 10  # The value in the conservative preset.
WAIT_TIMEOUT_S = 120.0
FIRED = "softdog: Initiating system reboot"


@pytest.fixture
def watched(built: None, request: pytest.FixtureRequest) -> Iterator[VmCluster]:
    """Provide a cluster with softdog on both nodes, in service on OWNER."""
    with VmCluster({"watchdog": {"device": DEVICE}}, kind=UmlGuest) as cluster:
        request.node.stash[LOGS] = cluster.log_tails
        cluster.boot()
        for node in NODES:
            cluster.machines[node].run("modprobe", "softdog", "nowayout=0")
            cluster.agents[node].start()
        cluster.begin_on(OWNER)
        assert not [event for node in NODES for event in cluster.events(node, "unguarded")]
        yield cluster


def has_fired(cluster: VmCluster, node: str) -> bool:
    return FIRED in cluster.machines[node].console.read_text(errors="replace")


def stop_and_isolate_owner(cluster: VmCluster) -> None:
    """Stop the owner's agent with a majority's consent, then make the arbiter and the standby unreachable."""
    cluster.agents[OWNER].stop()
    cluster.cloud.set_faults(Rule(operation="dynamodb:*", fault="hang"))
    cluster.power_off(STANDBY)


@pytest.mark.lab
def test_watchdog_fires_before_takeover_when_agent_and_guardian_hang(watched: VmCluster) -> None:
    watched.machines[OWNER].run("pkill", "-STOP", "--exact", NAME)
    watched.agents[OWNER].signal(signal.SIGSTOP)
    watched.wait_until(
        lambda: watched.hierarchy(STANDBY).owner == STANDBY, WAIT_TIMEOUT_S, "it is taken over"
    )
    assert has_fired(watched, OWNER)
    watched.wait_in_service(STANDBY, WAIT_TIMEOUT_S)


def test_watchdog_does_not_fire_after_clean_agent_stop(watched: VmCluster) -> None:
    client = watched.start_client()
    for node in NODES:
        watched.agents[node].stop()
    time.sleep(2 * TIMEOUT_S)
    assert all(watched.machines[node].on for node in NODES)
    since_s = now_s()
    watched.wait_until(lambda: client.working_since(since_s), WAIT_TIMEOUT_S, "clients are served")


def test_watchdog_does_not_fire_when_unattended_owner_restarts_without_quorum(watched: VmCluster) -> None:
    stop_and_isolate_owner(watched)
    watched.agents[OWNER].start()
    watched.wait_until(lambda: watched.status(OWNER), WAIT_TIMEOUT_S, "the agent answers")
    assert not watched.events(OWNER, "unguarded")
    time.sleep(2 * TIMEOUT_S)
    assert watched.machines[OWNER].on
    watched.cloud.set_faults()
    watched.wait_in_service(OWNER, WAIT_TIMEOUT_S)


def test_watchdog_fires_when_owner_restarts_without_quorum_or_consent_record(
    watched: VmCluster,
) -> None:
    """This simulates an upgrade from the first release, whose agent does not write left-running.json."""
    stop_and_isolate_owner(watched)
    watched.machines[OWNER].run("rm", f"{RUNTIME}/left-running.json")
    assert not has_fired(watched, OWNER)
    watched.agents[OWNER].start()
    watched.wait_until(lambda: has_fired(watched, OWNER), WAIT_TIMEOUT_S, "the watchdog fires")
