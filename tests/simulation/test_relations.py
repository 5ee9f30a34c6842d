"""Tests of random clusters whose hierarchies wait for and avoid each other."""

import pytest

from tests.simulation import relations


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(n, marks=pytest.mark.soak) for n in range(3, 100))]
)
def test_relations_hold_under_random_faults(seed: int) -> None:
    assert relations.find_violation(seed, 0) is None


def test_avoid_decides_failover_despite_long_takeover_margin() -> None:
    relations.check_placements(relations.generate(93, 0))


@pytest.mark.parametrize("seed", [2_200_386, 2_200_630, 2_200_860])
def test_stopping_agent_keeps_the_stop_order(seed: int) -> None:
    assert relations.find_violation(seed, 100) is None
