"""Tests of the replication of forwarded connections, with a fake network and clock."""

import asyncio
from dataclasses import replace

import pytest

from agent.core.ids import HierarchyId, NodeId
from agent.core.model import Resource
from agent.services.connections.flows import ReplicatedFlows
from recovery_kits.sdk.flows import Flow, FlowExchange
from tests.services.test_connections import CONFIG, HIERARCHY, NODES, TAG, FakeAgent, World
from tests.support.services import FakeClock, make_context
from tests.support.virtual_time import VirtualTime

FLOWS = frozenset(Flow(6, bytes(4), 80, bytes(4), port, bytes(4), 8080, port) for port in range(600))


def start_agents(world: World) -> list[ReplicatedFlows]:
    hierarchy = replace(HIERARCHY, resources=(Resource(tag=TAG, kit="haproxy"),))
    config = replace(CONFIG, cluster=replace(CONFIG.cluster, hierarchies=(hierarchy,)))
    clock, services = FakeClock(asyncio.get_running_loop().time), []
    for node in NODES:
        agent = world.start(node)
        context = make_context(node, config, rpc=agent.rpc, cluster=agent, clock=clock)
        services.append(ReplicatedFlows(context, FlowExchange()))
        world.tasks.append(asyncio.create_task(services[-1].run()))
    return services


def test_every_node_has_the_final_list_of_the_most_recent_owner(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    owners = dict[HierarchyId, NodeId]()
    monkeypatch.setattr(FakeAgent, "owner_of", lambda _agent, name: owners[name])

    async def scenario() -> None:
        services = start_agents(world := World())

        async def hand_over(sender: int, owner: int, flows: frozenset[Flow]) -> list[int]:
            owners[HIERARCHY.name] = NODES[owner]
            services[sender].publish(TAG, flows)
            await services[sender].finish(TAG, 1.0)
            return [len(service.latest(TAG)) for service in services]

        assert await hand_over(0, 0, FLOWS) == [600, 600, 600]
        assert set(services[1].latest(TAG)) == FLOWS
        assert await hand_over(1, 1, frozenset()) == [0, 0, 0]
        assert await hand_over(0, 1, FLOWS) == [0, 0, 0], "a former owner replaced the list"
        world.old_releases.add("c")
        assert await hand_over(0, 0, FLOWS) == [600, 600, 0]
        assert caplog.text.count("did not reach c.") == 1

    with asyncio.Runner(loop_factory=VirtualTime().loop) as runner:
        runner.run(scenario())
