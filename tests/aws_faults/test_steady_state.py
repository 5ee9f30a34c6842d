"""Tests of the AWS call rate in steady state: a kit's quick check makes one call, at most every 30 seconds.

Only the owner runs quick checks (see tests/simulation/test_steady_state.py), so each AWS resource costs the
whole cluster two calls per minute. Two APIs describe only one object per call. For those, the cost is two
calls per minute for each target group and for each transit gateway route table.
"""

import pytest

from tests.aws_faults.bench import CHANGES, Bench

# These setups have two objects each. The default is 1.
CALLS_PER_CHECK = {"target-group": 2, "transit-gateway-route": 2}


@pytest.mark.parametrize("kind", CHANGES)
def test_quick_check_makes_one_call_per_object_at_most_twice_per_minute(bench: Bench, kind: str) -> None:
    assert bench.outcome("restore") == "OK"
    assert bench.outcome("quick_check") == "OK"  # it may learn something then that it keeps
    bench.server.clear_calls_and_faults()
    for looks in range(1, 4):
        assert bench.outcome("quick_check") == "OK"
        assert len(bench.operations()) == looks * CALLS_PER_CHECK.get(kind, 1), bench.operations()
    assert bench.kit.default_check_interval_ms >= 30_000
