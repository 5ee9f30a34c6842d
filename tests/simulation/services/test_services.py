"""Runs the first seeds and the regression seeds of each service simulation."""

import pytest

from tests.simulation.services import registry
from tests.support.virtual_cluster import simulate

QUICK_SEEDS = (0, 1)

registry.load()


@pytest.mark.parametrize(
    ("name", "seed"),
    [
        (name, seed)
        for name, entry in registry.SIMULATIONS.items()
        for seed in (*QUICK_SEEDS, *entry.regressions)
    ],
)
def test_property_holds(name: str, seed: int) -> None:
    simulate(registry.SIMULATIONS[name].scenario, seed)


@pytest.mark.parametrize("name", registry.MUTANTS)
def test_mutant_patches_attributes_that_exist(name: str) -> None:
    for owner, attribute, replacement in registry.MUTANTS[name].patches():
        assert getattr(owner, attribute) is not replacement
