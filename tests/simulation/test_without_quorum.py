"""Simulations with random faults for `quorum = "none"`, which has no votes and no arbiter.

In this mode, two running nodes that cannot reach each other both run a hierarchy. Mutual exclusion is
therefore checked only for schedules in which no running node is ever declared lost.
"""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from agent.core.enums import Quorum
from agent.core.ids import NodeId, Tag
from agent.core.model import Hierarchy
from tests.simulated import world
from tests.simulation import faults, options, run
from tests.simulation.faults import ScheduledFault
from tests.simulation.options import PATHS, Options

NON_PARTITIONING_KINDS = ("kill", "stop", "disk", "kits", "breaks", "command")
PAUSING_KINDS = ("crash", "pause", "sleep")


@pytest.mark.parametrize("seed", range(24))
@pytest.mark.parametrize("may_part", [False, True], ids=["heard", "parted"])
def test_no_quorum_cluster_recovers_and_is_exclusive_unless_partitioned(seed: int, may_part: bool) -> None:
    drawn = options.generate(seed, scale=100)
    hierarchies = tuple(map(_as_diamond, drawn.cluster.hierarchies))
    cluster = replace(drawn.cluster, quorum=Quorum.NONE, arbiter=False, hierarchies=hierarchies)
    setting = replace(drawn.setting, may_partition=may_part)
    chosen = replace(drawn, cluster=cluster, setting=setting, mirrored=False)
    befalls = faults.generate(drawn) if may_part else list(_without_partitions(faults.generate(drawn), drawn))
    run.simulate(chosen, befalls, world.ALL_CHECKERS)


def _without_partitions(schedule: list[ScheduledFault], drawn: Options) -> Iterator[ScheduledFault]:
    """Yield only faults that never make a running node appear lost.

    One comm path always works, and crashes, pauses and suspensions end before `dead_after`.
    """
    seen = dict[NodeId, int]()
    for each in schedule:
        if each.kind in NON_PARTITIONING_KINDS:
            yield each
        elif each.kind == "path" and len(drawn.cluster.paths) == len(PATHS):
            yield replace(each, roll=0.5)  # Always cut the same path.
        elif each.kind in PAUSING_KINDS and each.at >= seen.get(each.node, 0):
            seen[each.node] = each.at + 3 * drawn.grant_ms
            yield replace(each, roll=each.roll / 5)


def _as_diamond(spec: Hierarchy) -> Hierarchy:
    """Return the hierarchy with a diamond of four unreplicated resources in place of its own."""
    low = replace(spec.resources[0], replicated=False)
    left, right = (
        replace(low, tag=Tag(f"{spec.name}-{side}"), depends_on=(low.tag,)) for side in ("left", "right")
    )
    top = replace(low, tag=Tag(f"{spec.name}-top"), depends_on=(left.tag, right.tag))
    return replace(spec, resources=(low, left, right, top))
