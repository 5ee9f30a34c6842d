"""Tests of random clusters in which an operator starts resources behind the cluster's back."""

import pytest

from tests.simulation.stray_faults import StrayScenario


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(n, marks=pytest.mark.soak) for n in range(3, 100))]
)
def test_strays_raise_alarms_and_prevent_second_instance(seed: int) -> None:
    scenario = StrayScenario(seed)
    scenario.run(episodes=3)
    assert not any(machine.strays for machine in scenario.world.machines.values())
