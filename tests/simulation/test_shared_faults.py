"""Tests of random clusters whose application fails on some or all nodes."""

from __future__ import annotations

import pytest

from tests.simulation import mutants, shared_faults


@pytest.mark.parametrize("seed", range(8))
def test_service_and_standbys_return_after_application_fault(seed: int) -> None:
    assert shared_faults.find_violation(seed) is None


@pytest.mark.parametrize(
    ("name", "invariant"),
    list(
        zip(shared_faults.MUTANT_NAMES, ("(f1) the service", "(f1) a standby", "(f2)", "(f3)"), strict=True)
    ),
)
def test_simulation_detects_mutant(name: str, invariant: str) -> None:
    assert invariant in mutants.detect_mutant(name, range(20))
