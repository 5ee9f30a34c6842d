"""Tests that reachability handovers are justified and rate-limited in simulations with random faults."""

import os

import pytest

from tests.simulation.reach_faults import run_seed

SEEDS = range(int(os.environ.get("KAGE_REACH_SEEDS", "12")))


@pytest.mark.parametrize("seed", SEEDS)
def test_reachability_faults_cause_only_justified_handovers(seed: int) -> None:
    run_seed(seed, scale=100)
