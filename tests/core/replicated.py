"""A service on replicated data, and what its kit and operators say of the copies."""

from __future__ import annotations

from agent.core.effects import Answer
from agent.core.events import ReplicasChanged
from agent.core.ids import NodeId, Tag
from agent.core.messages import TrustReplica
from agent.core.model import Hierarchy
from tests.core.reference import FS, GROUPWARE, A, B, cluster, groupware, with_resource
from tests.simulated.world import World

OTHER = Tag("mirror-dir2")


def replicated(*, nodes: tuple[NodeId, ...] = (A, B), may_lose: str = "") -> Hierarchy:
    return with_resource(groupware(nodes=nodes), FS, replicated=True, may_lose=may_lose)


def beginning(*, nodes: tuple[NodeId, ...] = (A, B), may_lose: str = "") -> World:
    """Agents run; no copy is in sync yet."""
    world = World(cluster(replicated(nodes=nodes, may_lose=may_lose), nodes=nodes))
    world.start()
    world.run(40_000)
    return world


def trust(
    world: World,
    node: NodeId,
    *,
    first: bool,
    asked: NodeId | None = None,
    lose: tuple[NodeId, ...] | None = None,
) -> Answer:
    """`kage mirror create` (first) or `force`, asked of a node; `lose` None: in an older agent's words."""
    command = TrustReplica(hierarchy=GROUPWARE, node=node, first=first, lose_writes_of=lose)
    request = world.command(asked or node, command)
    assert world.run_until(lambda: request in world.answers, within_ms=6_000)
    return world.answers[request]


def begun(
    *, nodes: tuple[NodeId, ...] = (A, B), copies: tuple[NodeId, ...] = (A, B), may_lose: str = ""
) -> World:
    """In service on A, with these copies whole."""
    world = beginning(nodes=nodes, may_lose=may_lose)
    assert trust(world, A, first=True).accepted
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)
    say(world, A, *copies)
    world.run(1_000)
    return world


def say(world: World, node: NodeId, *whole: NodeId, tag: Tag = FS) -> None:
    """The kit of a node says whose copies are whole."""
    machine = world.machines[node]
    assert machine.agent is not None
    at = machine.clock(world.now)
    world.step(machine, machine.agent, ReplicasChanged(at, GROUPWARE, tag, whole))


def in_sync(world: World, node: NodeId) -> tuple[NodeId, ...]:
    return world.node(node).parts.authority.register(GROUPWARE).in_sync
