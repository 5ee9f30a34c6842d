"""Tests that incremental reconciliation equals a full one, and that the comparison finds a missed change."""

import pytest

from agent.core.incremental.deadlines import Deadlines
from tests.simulated import final_checks
from tests.simulated.violation import ViolationError
from tests.simulation import incremental


@pytest.mark.parametrize("seed", [0, 2, 3])
def test_incremental_steps_equal_full_reconciliation(seed: int) -> None:
    assert incremental.run_seed(seed, 100).counts["takeovers"] >= incremental.HIERARCHIES


@pytest.mark.parametrize("rebuild_idle_steps", [True, False])
def test_comparison_detects_missed_disk_write(
    monkeypatch: pytest.MonkeyPatch, rebuild_idle_steps: bool
) -> None:
    monkeypatch.setattr(final_checks, "REBUILD_IDLE_STEPS", rebuild_idle_steps)
    handle_write, calls = Deadlines.handle_write, list[Deadlines]()

    def miss_some(deadlines: Deadlines) -> None:
        calls.append(deadlines)
        if len(calls) % 5:
            handle_write(deadlines)

    monkeypatch.setattr(Deadlines, "handle_write", miss_some)
    with pytest.raises(ViolationError, match="different effects"):
        incremental.run_seed(2, 100)
