"""Runs of the bounded model checker, at depths that are cheap enough for the regular test suite."""

from __future__ import annotations

import pytest

from tests.simulation import mutants
from tests.simulation.beginnings import met, parted, replaced
from tests.simulation.search import CLOCKS, Begin, Found, search

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("clocks", CLOCKS)
def test_any_single_deviation_preserves_mutual_exclusion(clocks: tuple[int, int]) -> None:
    found = search(1, 12, clocks)
    assert found.broken == ()
    _shows_that_much_was_tried(found)


def test_any_two_deviations_preserve_mutual_exclusion() -> None:
    found = search(2, 5)
    assert found.broken == ()
    assert found.seen["nobody has authority"] > 0
    assert found.seen["campaigns"] > 0


@pytest.mark.parametrize("name", ["grants_count_from_receipt", "the_arbiter_is_taken_at_once"])
def test_search_detects_lease_mutants(name: str) -> None:
    with mutants.broken(name):
        found = search(1, 14)
    assert found.broken


@pytest.mark.parametrize("begin", [parted, met])
def test_extended_lease_preserves_mutual_exclusion_under_any_deviation(begin: Begin) -> None:
    found = search(1, 14, CLOCKS[2], begin)
    assert found.broken == ()
    assert found.seen["nobody has authority"] > 0


def test_search_detects_extended_lease_that_is_not_shortened() -> None:
    with mutants.broken("a_long_vote_counts_to_its_end"):
        assert search(1, 14, CLOCKS[2], met).broken


def test_replaced_host_preserves_mutual_exclusion_under_any_deviation() -> None:
    found = search(1, 12, CLOCKS[2], replaced)
    assert found.broken == ()
    assert found.seen["the other one has authority"] > 0


def test_search_detects_replaced_host_writing_to_arbiter() -> None:
    with mutants.broken("an_outdated_node_writes_at_the_arbiter"):
        assert search(1, 14, CLOCKS[2], replaced).broken


def _shows_that_much_was_tried(found: Found) -> None:
    assert found.states > 1_000
    for what in (
        "nobody has authority",
        "the other one has authority",
        "the arbiter was written",
        "campaigns",
    ):
        assert found.seen[what] > 0, what
