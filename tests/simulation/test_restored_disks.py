"""Tests of random clusters whose disks go back in time."""

import pytest

from tests.simulation import mutants, restored_disks


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 100))]
)
def test_cluster_recovers_without_starting_on_restored_disk(seed):
    assert restored_disks.find_violation(seed, 0) is None


@pytest.mark.long
@pytest.mark.parametrize("name", restored_disks.MUTANT_NAMES)
def test_simulation_detects_mutant(name):
    assert "(4)" in mutants.detect_mutant(name, range(20))
