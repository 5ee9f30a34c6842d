"""Tests of random clusters whose readiness flaps."""

import pytest

from tests.simulation import mutants, readiness


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(n, marks=pytest.mark.soak) for n in range(3, 100))]
)
def test_flapping_readiness_neither_delays_nor_prevents_failover(seed: int) -> None:
    assert readiness.find_violation(seed, 0) is None


@pytest.mark.parametrize("name", readiness.MUTANT_NAMES)
def test_simulation_detects_mutant(name: str) -> None:
    assert "(y" in mutants.detect_mutant(name, range(20))


def test_order_holds_despite_long_takeover_margin() -> None:
    assert readiness.generate(9, 0).cluster.stop_within_ms
    assert readiness.find_violation(9, 0) is None
