"""Whole agents with the kernel's own watchdog, softdog: it fires where it must, and nowhere else."""

from __future__ import annotations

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
DEVICE = "/dev/watchdog1"  # the first is User-Mode Linux's own, which the host would have to keep
TIMEOUT_S = 10  # of the preset conservative
WITHIN_S = 120.0
FIRED = "softdog: Initiating system reboot"


@pytest.fixture
def watched(built: None, request: pytest.FixtureRequest) -> Iterator[VmCluster]:
    """In service on OWNER."""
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


def leave_the_owner_alone(cluster: VmCluster) -> None:
    """Its agent is stopped with a majority's consent; then nobody answers any more."""
    cluster.agents[OWNER].stop()
    cluster.cloud.set_faults(Rule(operation="dynamodb:*", fault="hang"))
    cluster.power_off(STANDBY)


def test_it_fires_where_agent_and_guardian_hang_before_another_node_starts(watched: VmCluster) -> None:
    watched.machines[OWNER].run("pkill", "-STOP", "--exact", NAME)
    watched.agents[OWNER].signal(signal.SIGSTOP)
    watched.wait_until(lambda: watched.hierarchy(STANDBY).owner == STANDBY, WITHIN_S, "it is taken over")
    assert has_fired(watched, OWNER)
    watched.wait_in_service(STANDBY, WITHIN_S)


def test_no_node_is_reset_whose_agent_was_stopped(watched: VmCluster) -> None:
    client = watched.start_client()
    for node in NODES:
        watched.agents[node].stop()
    time.sleep(2 * TIMEOUT_S)
    assert all(watched.machines[node].on for node in NODES)
    since_s = now_s()
    watched.wait_until(lambda: client.working_since(since_s), WITHIN_S, "clients are served")


def test_nor_one_whose_next_agent_finds_no_majority(watched: VmCluster) -> None:
    leave_the_owner_alone(watched)
    watched.agents[OWNER].start()
    watched.wait_until(lambda: watched.status(OWNER), WITHIN_S, "the agent answers")
    assert not watched.events(OWNER, "unguarded")
    time.sleep(2 * TIMEOUT_S)
    assert watched.machines[OWNER].on
    watched.cloud.set_faults()
    watched.wait_in_service(OWNER, WITHIN_S)


def test_it_fires_where_the_next_agent_finds_neither_a_majority_nor_a_note_of_consent(
    watched: VmCluster,
) -> None:
    """As after an agent of the first release, which writes none."""
    leave_the_owner_alone(watched)
    watched.machines[OWNER].run("rm", f"{RUNTIME}/left-running.json")
    assert not has_fired(watched, OWNER)
    watched.agents[OWNER].start()
    watched.wait_until(lambda: has_fired(watched, OWNER), WITHIN_S, "the watchdog fires")
