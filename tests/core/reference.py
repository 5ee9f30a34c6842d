"""The manual's reference cluster as a core model, with helpers to simulate it and to build its commands."""

from dataclasses import replace
from typing import Any

from agent.core.ids import HierarchyId, NodeId, PathId, Tag
from agent.core.messages import BringInService, Recover, TakeOutOfService
from agent.core.model import Cluster, CommPath, Hierarchy, Resource
from tests.simulated.setting import Setting
from tests.simulated.world import World

A, B, C = NodeId("db-01"), NodeId("db-02"), NodeId("db-03")
ENI_0, ENI_1 = PathId("eni-0"), PathId("eni-1")
GROUPWARE = HierarchyId("groupware")
FS, CYDE, CYSS, ROUTE, IP = (Tag(t) for t in ("fs-dir1", "cyde_5_0", "cyss_cbgrn", "route-vip", "ip-vip"))
CHAIN = (FS, CYDE, CYSS, ROUTE, IP)  # Dependencies come first.


def chain(*tags: Tag, **settings: Any) -> tuple[Resource, ...]:
    """Return generic resources with these tags, each of which depends on the one before it."""
    below = (None, *tags)
    return tuple(
        Resource(tag=tag, kit="generic", depends_on=(child,) if child else (), **settings)
        for tag, child in zip(tags, below, strict=False)
    )


def groupware(*, nodes: tuple[NodeId, ...] = (A, B), **settings: Any) -> Hierarchy:
    """Return the reference hierarchy, a chain of five resources, with optional overrides."""
    resources = settings.pop("resources", chain(*CHAIN))
    return Hierarchy(name=GROUPWARE, resources=resources, nodes=nodes, **settings)


def with_resource(hierarchy: Hierarchy, tag: Tag, **settings: Any) -> Hierarchy:
    """Return a copy of the hierarchy with changed settings for one resource."""
    changed = tuple(
        replace(resource, **settings) if resource.tag == tag else resource for resource in hierarchy.resources
    )
    return replace(hierarchy, resources=changed)


def cluster(*hierarchies: Hierarchy, nodes: tuple[NodeId, ...] = (A, B), **settings: Any) -> Cluster:
    """Return the reference cluster with these hierarchies, or with the reference hierarchy if none is
    given.
    """
    return Cluster(
        name="garoon",
        nodes=nodes,
        paths=(CommPath(name=ENI_0, priority=1), CommPath(name=ENI_1, priority=2)),
        hierarchies=hierarchies or (groupware(nodes=nodes),),
        **settings,
    )


def running(*hierarchies: Hierarchy, **settings: Any) -> World:
    """Return a simulated reference cluster in which all agents run and all hierarchies are in service."""
    setting = Setting(may_partition=settings.pop("may_part", False))
    world = World(cluster(*hierarchies, **settings), setting)
    world.start()
    names = [spec.name for spec in world.cluster.hierarchies]
    assert world.run_until(lambda: all(world.in_service(name) for name in names), within_ms=5_000)
    world.run(1_000)
    return world


def bring_in_service(node: NodeId | None = None) -> BringInService:
    """Return the command for `kage start groupware [NODE]`."""
    return BringInService(hierarchy=GROUPWARE, node=node)


def take_out_of_service() -> TakeOutOfService:
    """Return the command for `kage stop groupware`."""
    return TakeOutOfService(hierarchy=GROUPWARE)


def recover(tag: Tag = CYDE) -> Recover:
    """Return the command for `kage recover TAG`."""
    return Recover(hierarchy=GROUPWARE, tag=tag)
