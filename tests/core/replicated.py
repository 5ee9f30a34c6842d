"""Helpers for a reference hierarchy with a replicated filesystem: its kit's reports and operator commands."""

from agent.core.effects import Answer
from agent.core.events import ReplicasChanged
from agent.core.ids import NodeId, Tag
from agent.core.messages import TrustReplica
from agent.core.model import Hierarchy
from tests.core.reference import FS, GROUPWARE, A, B, cluster, groupware, with_resource
from tests.simulated.world import World

OTHER = Tag("mirror-dir2")


def replicated(*, nodes: tuple[NodeId, ...] = (A, B), may_lose: str = "") -> Hierarchy:
    """Return the reference hierarchy with its filesystem marked as replicated."""
    return with_resource(groupware(nodes=nodes), FS, replicated=True, may_lose=may_lose)


def uninitialized_mirror(*, nodes: tuple[NodeId, ...] = (A, B), may_lose: str = "") -> World:
    """Return a simulated cluster whose agents are running, but in which no replica is in sync yet."""
    world = World(cluster(replicated(nodes=nodes, may_lose=may_lose), nodes=nodes))
    world.start()
    world.run(40_000)
    return world


def trust_replica(
    world: World,
    node: NodeId,
    *,
    first: bool,
    receiver: NodeId | None = None,
    lose: tuple[NodeId, ...] = (),
) -> Answer:
    """Declare the replica on `node` authoritative, and return the answer to that command.

    `first` selects `kage mirror create` instead of `kage mirror force`. The command is sent to `receiver`, by
    default `node`. `lose` is `--lose-writes-of`.
    """
    command = TrustReplica(hierarchy=GROUPWARE, node=node, first=first, lose_writes_of=lose)
    request = world.command(receiver or node, command)
    assert world.run_until(lambda: request in world.answers, within_ms=6_000)
    return world.answers[request]


def running_mirror(
    *, nodes: tuple[NodeId, ...] = (A, B), replicas: tuple[NodeId, ...] = (A, B), may_lose: str = ""
) -> World:
    """Return a simulated cluster with the hierarchy in service on db-01 and the given replicas in sync."""
    world = uninitialized_mirror(nodes=nodes, may_lose=may_lose)
    assert trust_replica(world, A, first=True).accepted
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)
    report_in_sync(world, A, *replicas)
    world.run(1_000)
    return world


def report_in_sync(world: World, node: NodeId, *replicas: NodeId, tag: Tag = FS) -> None:
    """Report the in-sync replicas to the node's core, as its mirror kit does."""
    machine = world.machines[node]
    assert machine.agent is not None
    at = machine.clock(world.now)
    world.step(machine, machine.agent, ReplicasChanged(at, GROUPWARE, tag, replicas))


def in_sync(world: World, node: NodeId) -> tuple[NodeId, ...]:
    """Return the in-sync set in the node's register."""
    return world.node(node).context.authority.register(GROUPWARE).in_sync
