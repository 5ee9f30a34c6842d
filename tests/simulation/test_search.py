"""Runs of the bounded model checker, at depths that are cheap enough for the regular test suite."""

import pytest

from tests.simulation import mutants
from tests.simulation.initial_states import after_replacement, partition_healed, partitioned
from tests.simulation.search import CLOCKS, SearchResult, StateFactory, search

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("clocks", CLOCKS)
def test_any_single_deviation_preserves_mutual_exclusion(clocks: tuple[int, int]) -> None:
    found = search(1, 12, clocks)
    assert found.violation_trace == ()
    _assert_coverage(found)


def test_any_two_deviations_preserve_mutual_exclusion() -> None:
    found = search(2, 5)
    assert found.violation_trace == ()
    assert found.coverage["nobody has authority"] > 0
    assert found.coverage["campaigns"] > 0


@pytest.mark.parametrize("name", ["grants_count_from_receipt", "arbiter_vote_taken_without_wait"])
def test_search_detects_lease_mutants(name: str) -> None:
    with mutants.apply_mutant(name):
        found = search(1, 14)
    assert found.violation_trace


@pytest.mark.parametrize("begin", [partitioned, partition_healed])
def test_extended_lease_preserves_mutual_exclusion_under_any_deviation(begin: StateFactory) -> None:
    found = search(1, 14, CLOCKS[2], begin)
    assert found.violation_trace == ()
    assert found.coverage["nobody has authority"] > 0


def test_search_detects_extended_lease_that_is_not_shortened() -> None:
    with mutants.apply_mutant("extended_lease_not_shortened"):
        assert search(1, 14, CLOCKS[2], partition_healed).violation_trace


def test_replaced_host_preserves_mutual_exclusion_under_any_deviation() -> None:
    found = search(1, 12, CLOCKS[2], after_replacement)
    assert found.violation_trace == ()
    assert found.coverage["the other one has authority"] > 0


def test_search_detects_replaced_host_writing_to_arbiter() -> None:
    with mutants.apply_mutant("outdated_node_writes_arbiter"):
        assert search(1, 14, CLOCKS[2], after_replacement).violation_trace


def _assert_coverage(found: SearchResult) -> None:
    assert found.states > 1_000
    for what in (
        "nobody has authority",
        "the other one has authority",
        "the arbiter was written",
        "campaigns",
    ):
        assert found.coverage[what] > 0, what
