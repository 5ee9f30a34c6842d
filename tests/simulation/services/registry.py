"""The registry of service simulations and their mutants."""

import pkgutil
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from tests.support.virtual_cluster import VirtualCluster, simulate

Scenario = Callable[[VirtualCluster], Awaitable[None]]
Patch = tuple[Any, str, Any]
Patches = Callable[[], list[Patch]]


class Simulation(NamedTuple):
    """A scenario that raises AssertionError if its property does not hold."""

    scenario: Scenario
    seeds: int  # the number of seeds that `make simulate` runs
    regressions: tuple[int, ...]  # seeds that once failed, which the quick suite runs


class Mutant(NamedTuple):
    """A bug that is injected into the product, and the simulation that must detect it."""

    patches: Patches
    simulation: str
    expected: str  # a part of the violation's message, which names the property
    first_seed: int  # The search starts here, so a seed that is known to detect the bug makes it short.


SIMULATIONS: dict[str, Simulation] = {}
MUTANTS: dict[str, Mutant] = {}


def simulation(*, seeds: int, regressions: tuple[int, ...] = ()) -> Callable[[Scenario], Scenario]:
    """Register a scenario under its function name. It takes its random choices from `cluster.random`."""

    def register(scenario: Scenario) -> Scenario:
        SIMULATIONS[scenario.__name__] = Simulation(scenario, seeds, regressions)
        return scenario

    return register


def mutant(scenario: Scenario, expected: str = "", *, first_seed: int = 0) -> Callable[[Patches], Patches]:
    """Register a function that returns the `(object, attribute, replacement)` patches of one bug."""

    def register(patches: Patches) -> Patches:
        MUTANTS[patches.__name__] = Mutant(patches, scenario.__name__, expected, first_seed)
        return patches

    return register


def load() -> None:
    """Import the modules of this package, which fill the registry."""
    for module in pkgutil.iter_modules([str(Path(__file__).parent)]):
        if not module.name.startswith(("_", "test_")):
            import_module(f"{__package__}.{module.name}")


@contextmanager
def mutated(name: str | None) -> Iterator[None]:
    """Apply the named mutant, if any, for the duration of the block."""
    with ExitStack() as stack:
        for target in MUTANTS[name].patches() if name else ():
            stack.enter_context(patch.object(*target))
        yield


def find_violation(name: str, seed: int, echo: Callable[[str], object] | None = None) -> str:
    """Run one seed of a simulation, and return the violation, or "" if there is none."""
    try:
        simulate(SIMULATIONS[name].scenario, seed, echo=echo)
    except AssertionError as violation:
        return str(violation) or "an assertion of the scenario failed"
    except Exception as error:
        error.add_note(f"This happened in seed {seed} of {name}.")
        raise
    return ""


def detect(name: str, max_seeds: int) -> tuple[int, str] | None:
    """Return the first seed that fails as expected only with the mutant, and the violation."""
    bug = MUTANTS[name]
    for seed in range(bug.first_seed, bug.first_seed + max_seeds):
        with mutated(name):
            violation = find_violation(bug.simulation, seed)
        if violation and bug.expected in violation and not find_violation(bug.simulation, seed):
            return seed, violation
    return None
