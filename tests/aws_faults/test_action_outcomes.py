"""Tests of the outcome of each action of each AWS recovery kit under each kind of API fault.

A missing or stale response never yields FAILED, and `remove` always succeeds. The exception is a stale read
from Route 53. That service always lists its latest records, so the kit treats an old value as an external
change.
"""

from collections.abc import Callable
from typing import Any

import pytest

from agent.aws import AwsError, AwsFault
from recovery_kits.contract import Aws, Identity
from recovery_kits.registry import kits
from tests.aws_faults.bench import CHANGES, READS, SHORT_READ_TIMEOUT_MS, Bench
from tests.aws_server import Rule

SLOW_RESPONSE_S = 1.3 * SHORT_READ_TIMEOUT_MS / 1_000
FAULTS: dict[str, Callable[[str], list[Rule]]] = {
    "throttled": lambda kind: [Rule(fault="error")],
    "throttled once": lambda kind: [Rule(fault="error", left=1)],
    "5xx": lambda kind: [Rule(fault="error", status=500, code="InternalError")],
    "slow": lambda kind: [Rule(delay_after_s=SLOW_RESPONSE_S)],
    "hangs": lambda kind: [Rule(fault="hang")],
    "dropped before": lambda kind: [Rule(fault="drop-before")],
    "dropped after": lambda kind: [Rule(fault="drop-after")],
    "change's reply lost": lambda kind: [Rule(operation=CHANGES[kind], fault="drop-after", left=1)],
    "changes throttled": lambda kind: [Rule(operation=CHANGES[kind], fault="error")],
    "stale reads": lambda kind: [Rule(operation=each, fault="stale", left=1) for each in READS],
}
TABLE = """
                         restore    quick_check  remove
    throttled            UNKNOWN    UNKNOWN      OK
    throttled once       OK         UNKNOWN      OK
    5xx                  UNKNOWN    UNKNOWN      OK
    slow                 UNKNOWN    UNKNOWN      OK
    hangs                UNKNOWN    UNKNOWN      OK
    dropped before       UNKNOWN    UNKNOWN      OK
    dropped after        UNKNOWN    UNKNOWN      OK
    change's reply lost  OK         OK           OK
    changes throttled    UNKNOWN    OK           OK
    stale reads          OK         UNKNOWN      OK
"""
KITS_USING_IMDS = {"ebs", "eni", "target-group"}
ROWS = {
    fault: tuple(outcomes)
    for fault, *outcomes in (line.strip().rsplit(maxsplit=3) for line in TABLE.splitlines()[2:])
}


def test_fault_matrix_covers_every_aws_kit() -> None:
    assert {kind for kind, kit in kits().items() if kit.aws_services} <= CHANGES.keys()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("kind", CHANGES)
def test_kit_action_outcomes_under_fault_match_table(bench: Bench, kind: str, fault: str) -> None:
    def outcome_under_fault(action: str) -> str:
        bench.inject_faults(*FAULTS[fault](kind))
        outcome = bench.outcome(action)
        bench.inject_faults()
        return outcome

    bench.outcome("quick_check")  # Another node still holds the resource.
    bench.server.control.take_stale_snapshot()  # Stale reads will return this state.
    restored = outcome_under_fault("restore")
    assert bench.outcome("restore") == "OK"
    expected = ROWS[fault]
    if (kind, fault) == ("route53", "stale reads"):
        expected = (expected[0], "FAILED", expected[2])
    assert (restored, outcome_under_fault("quick_check"), outcome_under_fault("remove")) == expected
    assert bench.outcome("restore") == "OK"
    assert bench.outcome("quick_check") == "OK"


@pytest.mark.parametrize("kind", CHANGES)
def test_imds_outage_yields_unknown_only_for_kits_that_need_imds(bench: Bench, kind: str) -> None:
    assert bench.outcome("restore") == "OK"
    tools = bench.kit.tools
    # Mutate in place, because the kit's components share `tools`.
    object.__setattr__(tools, "aws", WithoutImds(tools.aws))
    expected = "UNKNOWN" if kind in KITS_USING_IMDS else "OK"
    assert [bench.outcome(each) for each in ("restore", "quick_check")] == [expected] * 2
    assert bench.outcome("remove") == "OK"


class WithoutImds:
    """A wrapper around an AWS session whose instance metadata service (IMDS) always times out."""

    def __init__(self, aws: Aws) -> None:
        self._aws = aws
        self.refresh_identity = self.identity

    def __getattr__(self, name: str) -> Any:
        return getattr(self._aws, name)

    async def identity(self) -> Identity:
        raise AwsError(AwsFault.NETWORK, "instance metadata", "TimedOut", text="no response within 3 s")
