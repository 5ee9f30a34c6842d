"""Tests a rolling restart that outlasts a lease while one of three nodes is dead, so every vote is needed."""

import pytest

from tests.cluster.reconfig.three_nodes import FIRST, SECOND, THIRD, ThreeNodeCluster
from tests.machines.machine import wait_until
from tests.machines.plain import ENVIRONMENT, START_TIMEOUT_S
from tests.machines.reference import CONFIG, agent_argv, false_on_api_error
from tests.machines.settings import Settings
from tests.machines.supervisor import SupervisedAgent
from tests.support.logs import LOGS, tails
from tests.support.reset_guard import PROGRAM

pytestmark = pytest.mark.cluster

DEAD_AFTER_S = 4
DELAYED_START = ("sh", "-c", f'sleep {DEAD_AFTER_S}; exec "$@"', "sh")
OWNERS = {"database": FIRST, "reports": SECOND}


class TwoOwners(ThreeNodeCluster):
    """A three-node cluster with slow agent starts, in which the first two nodes each own a hierarchy."""

    def __init__(self) -> None:
        super().__init__()
        self.agents = {
            name: SupervisedAgent(
                self.machines[name], (*DELAYED_START, *agent_argv(name)), ENVIRONMENT, (*PROGRAM, CONFIG)
            )
            for name in (FIRST, SECOND, THIRD)
        }

    def _settings(self) -> Settings:
        first = {key: value for key, value in super()._settings().items() if not key.endswith(".info")}
        second = {key.replace("database.resource.db", "reports.resource.job"): first[key] for key in first}
        nodes = {f"hierarchy.{name}.nodes": (node, THIRD) for name, node in OWNERS.items()}
        times = {"cluster.dead_after": f"{DEAD_AFTER_S}s", "cluster.startup_grace": "8s"}
        return {**first, **second, **nodes, **times, "hierarchy.reports.resource.job.id": "job"}

    def _is_in_service(self) -> bool:
        return all(map(self.application_pid, OWNERS.values()))

    def has_activated_change(self, node: str) -> bool:
        """Return whether `node` has activated the change and manages its running hierarchy again."""
        assert all(self.machines[each].on for each in OWNERS.values()), "an owner was reset"
        own = (each for each in self.api(node).status().hierarchies if OWNERS[each.name] == node)
        return next(own).nodes[node].phase == "running" and "replaced" in self.api(node).config_of(node).text


def test_replacing_dead_node_does_not_self_fence_any_owner(request: pytest.FixtureRequest) -> None:
    with TwoOwners() as cluster:
        request.node.stash[LOGS] = lambda: tails(cluster.logs)
        cluster.start()
        cluster.wait_voting(FIRST, SECOND, THIRD)
        running = {node: cluster.application_pid(node) for node in OWNERS.values()}
        cluster.machines[THIRD].power_off()
        for node in running:
            is_lost = false_on_api_error(lambda node=node: "lost" in cluster.kage(node, "nodes"))
            wait_until(is_lost, START_TIMEOUT_S, f"{node} has lost {THIRD}", 1)

        cluster.kage(FIRST, "node", "replace", THIRD)
        wait_until(
            false_on_api_error(lambda: all(map(cluster.has_activated_change, running))),
            START_TIMEOUT_S,
            "both have it",
            0.5,
        )
        assert {node: cluster.application_pid(node) for node in running} == running
