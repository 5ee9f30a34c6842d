"""Sample values for the journal tests."""

from agent.core.enums import (
    Switchback,
)
from agent.core.ids import HierarchyId, Instant, NodeId, PathId, Tag
from agent.core.model import Cluster, CommPath, Hierarchy, Limits, Resource

A, B, ENI = NodeId("db-01"), NodeId("db-02"), PathId("eni-0")
NAME, TAG, AT = HierarchyId("garoon"), Tag("ip-vip"), Instant(2**41)
CLUSTER = Cluster(
    name="garoon",
    nodes=(A, B),
    paths=(CommPath(name=ENI, priority=1),),
    hierarchies=(
        Hierarchy(
            name=NAME,
            nodes=(A, B),
            switchback=Switchback.AUTOMATIC,
            resources=(
                Resource(tag=Tag("fs"), kit="filesystem", limits=Limits(remove_ms=5), local_recovery=False),
                Resource(tag=TAG, kit="ip", depends_on=(Tag("fs"),)),
            ),
        ),
    ),
)
