"""Tests of the load that an idle cluster puts on AWS: only the owner checks each resource, once per interval.

A kit's check is one API call (see `tests/aws_faults/test_steady_state.py`), and its interval is 30 s. Each
AWS resource therefore costs the whole cluster two calls per minute, regardless of the number of nodes.
"""

from collections import Counter
from dataclasses import replace

import pytest

from agent.core.enums import Action
from tests.simulation.healthy import CONSERVATIVE, healthy_world

DURATION_MS = 600_000


@pytest.mark.parametrize("seed", [2, 5])  # Two nodes, and three nodes.
def test_only_owner_checks_resources_once_per_interval(seed: int) -> None:
    world = healthy_world(seed, CONSERVATIVE)
    unprobed = [  # Standbys do not probe AWS resources.
        replace(spec, resources=tuple(replace(resource, probe_interval_ms=0) for resource in spec.resources))
        for spec in world.cluster.hierarchies
    ]
    world.reload(replace(world.cluster, hierarchies=tuple(unprobed)))
    began = len(world.actions)
    world.arbiter.versions = 0
    world.run(DURATION_MS)
    owned = {
        (world.in_service(hierarchy.name)[0], resource.tag): DURATION_MS / resource.check_interval_ms
        for hierarchy in world.cluster.hierarchies
        for resource in hierarchy.resources
    }
    assert {start.action for _, _, start in world.actions[began:]} == {Action.CHECK}
    looks = Counter((node, start.tag) for _, node, start in world.actions[began:])
    assert looks.keys() == owned.keys()
    for what, most in owned.items():
        assert 0.8 * most < looks[what] <= 1.01 * most + 1, what  # A clock may run up to 1 % fast.
    assert world.arbiter.versions == 0, "while peers vote, the arbiter isn't written"
