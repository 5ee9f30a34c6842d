"""Tests of random clusters whose application fails on some or all nodes."""

import pytest

from tests.simulation import faults, mutants, options, run, shared_faults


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


def test_agent_crash_during_shared_errors_causes_no_remove_on_standby() -> None:
    schedule = [faults.parse("790287 crash n1 n2 0.2301"), faults.parse("1893172 split n2 n1 0.0581")]
    assert run.find_violation(options.generate(2_501_758, scale=100), schedule) is None
