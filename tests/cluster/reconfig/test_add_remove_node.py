"""Tests the manual's procedures: add a fourth node, switch the service over to it, and remove another
node.
"""

import json
from collections.abc import Iterator

import pytest

from tests.cluster.reconfig.three_nodes import FIRST, NEW, PATH_OPTIONS, SECOND, THIRD, ThreeNodeCluster, wait
from tests.machines.large_cluster import VOTERS
from tests.machines.machine import CommandFailedError
from tests.machines.plain import ENVIRONMENT
from tests.machines.reference import KAGE
from tests.support.logs import LOGS, tails

# The test takes a tenth of the timeout on an idle host.
pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_200)]

STATE = ("--state-dir", "/mnt/disk/state")


@pytest.fixture
def three(request: pytest.FixtureRequest) -> Iterator[ThreeNodeCluster]:
    """Provide a three-node cluster that is in service on the first node."""
    with ThreeNodeCluster() as three:
        request.node.stash[LOGS] = lambda: tails(three.logs)
        for node in (FIRST, SECOND, THIRD):
            three.agents[node].start()
        three.wait_voting(FIRST, SECOND, THIRD)
        wait(lambda: three.application_pid(FIRST), "it is in service")
        yield three


def test_nodes_are_added_and_removed_while_service_runs(three: ThreeNodeCluster) -> None:
    running = three.application_pid(FIRST)
    three.kage(THIRD, "node", "add", NEW, *three.addresses(NEW))
    argv = (KAGE, "node", "invite", NEW, "--json", *PATH_OPTIONS, *STATE)
    inviting = three.machines[THIRD].spawn(*argv, log="invite.log", env=ENVIRONMENT)
    wait(lambda: "\n" in inviting.log.read_text(), "it is invited")
    invitation = json.loads(inviting.log.read_text().splitlines()[0])["invitation"]
    three.kage(NEW, "join", "--node", NEW, *STATE, stdin=f"{invitation}\n")
    three.agents[NEW].start()
    three.wait_voting(*VOTERS)
    three.kage(SECOND, "extend", "database", NEW, "--set", "db.info=new")
    assert three.application_pid(FIRST) == running

    wait(lambda: three.api(NEW).status().hierarchies[0].nodes[NEW].eligible, "it may run it")
    three.kage(NEW, "in-service", "database", "--node", NEW)
    running = three.application_pid(NEW)
    assert running
    with pytest.raises(CommandFailedError, match=f"the agent on {FIRST} is still running"):
        three.kage(SECOND, "node", "remove", FIRST)
    three.agents[FIRST].stop()
    three.kage(SECOND, "node", "remove", FIRST)
    three.wait_voting(SECOND, THIRD, NEW)
    assert three.application_pid(NEW) == running

    three.machines[NEW].power_off()  # Two of three votes remain. Two of four would not be a majority.
    wait(lambda: three.application_pid(SECOND), "it is taken over")
