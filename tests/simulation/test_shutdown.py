"""Tests of clean host shutdowns in simulations with random faults."""

from dataclasses import replace

import pytest

from agent.core.enums import OnShutdown
from tests.simulation import faults as drawn
from tests.simulation import options as options_of
from tests.simulation.run import simulate

SCALE = 100  # This scale has the smallest share of idle steps.


@pytest.mark.parametrize("seed", range(12))
def test_clean_shutdowns_violate_no_invariant(seed: int) -> None:
    options = options_of.generate(seed, scale=SCALE)
    if seed % 2:
        specs = [replace(each, on_shutdown=OnShutdown.STOP) for each in options.cluster.hierarchies]
        options = replace(options, cluster=replace(options.cluster, hierarchies=tuple(specs)))
    faults = [
        replace(each, kind="shut_down") if each.kind in ("kill", "stop", "crash", "pause", "sleep") else each
        for each in drawn.generate(options)
    ]
    world = simulate(options, faults)
    assert world.counts["fault shut_down"] or not any(each.kind == "shut_down" for each in faults)
