"""Fault injection rules and the call journal of the fake AWS server."""

import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Literal, get_args

Fault = Literal["none", "error", "drop-before", "drop-after", "late", "hang", "stale"]
JOURNAL_LENGTH = 10_000


@dataclass(kw_only=True)
class Rule:
    """A fault or delay to inject into matching AWS calls.

    The delays of all matching rules add up, and the first matching fault wins. The faults are:
    - "error": respond with `status` and `code` without applying the call.
    - "drop-before": close the connection without applying the call.
    - "drop-after": apply the call, then close the connection without a response.
    - "hang": neither apply the call nor respond.
    - "late": hold the call until `Control.release_late`, then apply it. The caller may have timed out by
      then. A `delay_before_s` that exceeds the caller's timeout has a similar effect.
    - "stale": serve a read from the snapshot of `Control.take_stale_snapshot`.
    """

    # A glob such as "ec2:ReplaceRoute". S3 and Route 53 operations have the form "s3:PUT /bucket/key".
    operation: str = "*"
    key: str = "*"  # A glob for the access key ID. With one key per node, a rule can target a single node.
    body: str = ""  # Text that the request body must contain, such as a route table ID.
    skips_dry_runs: bool = False
    fault: Fault = "none"
    status: int = 503  # The HTTP status of an "error" fault.
    code: str = "RequestLimitExceeded"
    message: str = "injected"
    delay_before_s: float = 0.0
    delay_after_s: float = 0.0
    left: int | None = None  # The number of calls that the rule still applies to, or None for no limit.

    def __post_init__(self) -> None:
        """Reject an unknown fault name, which would otherwise be ignored silently."""
        if self.fault not in get_args(Fault):
            raise ValueError(f"unknown fault {self.fault!r}: expected one of {', '.join(get_args(Fault))}")

    def matches(self, operation: str, key: str, body: str) -> bool:
        """Return whether the rule matches the call and has not been used up."""
        if self.skips_dry_runs and _is_dry_run(body):
            return False
        wanted = fnmatchcase(operation, self.operation) and fnmatchcase(key, self.key) and self.body in body
        return wanted and self.left != 0


def _is_dry_run(body: str) -> bool:
    return "DryRun=true" in body


def throttle(operation: str = "*", *, left: int | None = None, body: str = "") -> Rule:
    """Return a rule that fails matching calls with EC2's throttling error, `RequestLimitExceeded`."""
    return Rule(operation=operation, fault="error", left=left, body=body)


def latency(delay_s: float, operation: str = "*") -> Rule:
    """Return a rule that delays each matching response by `delay_s`. Concurrent calls are delayed
    concurrently.
    """
    return Rule(operation=operation, delay_after_s=delay_s)


@dataclass(frozen=True)
class Call:
    """A journal entry for one request that the fake AWS server received."""

    at_s: float  # Unix time
    key: str  # access key id
    operation: str
    fault: Fault
    dry_run: bool = False


@dataclass(frozen=True)
class FaultPlan:
    """The fault and the delays to inject into one call, combined from all matching rules."""

    fault: Fault = "none"
    status: int = 200
    code: str = ""
    message: str = "injected"
    delay_before_s: float = 0.0
    delay_after_s: float = 0.0


class Faults:
    """A thread-safe store of the active fault rules and the call journal."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._rules: list[Rule] = []
        self._journal: deque[Call] = deque(maxlen=JOURNAL_LENGTH)

    def set(self, rules: Sequence[Rule]) -> None:
        """Replace all fault rules with `rules`."""
        with self._lock:
            self._rules = list(rules)

    def rules(self) -> list[Rule]:
        """Return the active fault rules, each with its remaining call count."""
        with self._lock:
            return list(self._rules)

    def journal(self) -> list[Call]:
        """Return the last `JOURNAL_LENGTH` calls since `clear`, oldest first."""
        with self._lock:
            return list(self._journal)

    def clear(self) -> None:
        """Delete all fault rules and journal entries."""
        with self._lock:
            self._rules.clear()
            self._journal.clear()

    def plan(self, operation: str, key: str, body: str) -> FaultPlan:
        """Record a call in the journal, count it against the matching rules, and return the fault and delays
        to inject.
        """
        with self._lock:
            matching = [rule for rule in self._rules if rule.matches(operation, key, body)]
            for rule in matching:
                if rule.left is not None:
                    rule.left -= 1
            fault_rule = next((rule for rule in matching if rule.fault != "none"), Rule(status=200, code=""))
            self._journal.append(Call(time.time(), key, operation, fault_rule.fault, _is_dry_run(body)))
            return FaultPlan(
                fault=fault_rule.fault,
                status=fault_rule.status,
                code=fault_rule.code,
                message=fault_rule.message,
                delay_before_s=sum(rule.delay_before_s for rule in matching),
                delay_after_s=sum(rule.delay_after_s for rule in matching),
            )
