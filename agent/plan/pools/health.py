"""Health policies, which restart a service that passes its checks but is too old, slow or large.

Invariants:
- An unknown metric never violates a policy.
- A service is not restarted more often than the policy allows.
- Restarts that do not help become rarer, and then stop.
- A restart for slowness is not repeated unless the service has been fast since. Otherwise the cause lies
  elsewhere, for example in a database that all nodes share.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum

from agent.core.ids import HierarchyId
from agent.core.text.phrases import Phrase, message


class PolicyMode(Enum):
    """The response to a violation of a health policy."""

    MONITOR = "monitor"  # only emit a notice
    SUPERVISED = "supervised"  # ask an operator to approve a restart
    AUTOMATIC = "automatic"  # restart without approval


class Reaction(Enum):
    """The way a health policy restarts a hierarchy. A pool instance always restarts on the same node."""

    SWITCH_OVER = "switch-over"  # on another node
    RESTART = "restart"  # on the same node


@dataclass(frozen=True, kw_only=True)
class Policy:
    """The settings of one health policy, from a `[health.NAME]` table of the configuration."""

    name: str
    of: tuple[HierarchyId, ...]  # the pools and hierarchies that the policy applies to
    older_than_ms: int | None = None
    requests_above: int | None = None
    memory_above: int | None = None  # percent of the memory limit
    slower_than_ms: int | None = None
    command: tuple[str, ...] = ()  # a program that prints a number, and its arguments
    command_above: float | None = None
    lasting_ms: int = 300_000  # how long the memory, response time or command threshold must be exceeded
    mode: PolicyMode = PolicyMode.MONITOR
    reaction: Reaction = Reaction.SWITCH_OVER
    # The maximum number of consecutive restarts that do not help. A restart has helped if the service then
    # stays healthy for `restart_every_ms`.
    restarts_most: int = 3
    restart_every_ms: int = 3_600_000  # the minimum interval between two restarts


@dataclass(frozen=True, kw_only=True)
class HealthMetrics:
    """The health metrics of one pool instance or one running hierarchy. None means unknown."""

    age_ms: int | None = None
    memory: float | None = None  # percent of the memory limit
    requests: int | None = None  # requests received since it started
    response_ms: int | None = None  # average response time
    command_values: Mapping[str, float] = field(
        default_factory=dict, hash=False
    )  # the known values, by policy


@dataclass(frozen=True, kw_only=True)
class HealthRecord:
    """The history of one pool instance or hierarchy under one health policy. Times are Unix milliseconds."""

    high_memory_since_ms: int | None = None  # since when memory use has exceeded the threshold
    slow_since_ms: int | None = None  # since when the response time has exceeded the threshold
    high_value_since_ms: int | None = None  # since when the command's value has exceeded the threshold
    last_unhealthy_ms: int = 0  # when one of these three metrics was last too high or unknown
    restarted_ms: int = 0  # when the policy last restarted it; 0 if never
    consecutive_restarts: int = 0  # consecutive restarts that have not helped
    stayed_slow: bool = False  # whether it was slow before the last restart and has never been fast since

    @property
    def has_high_usage(self) -> bool:
        """Return whether the memory use or the command's value exceeds its threshold."""
        return self.high_memory_since_ms is not None or self.high_value_since_ms is not None


def record_metrics(policy: Policy, record: HealthRecord, metrics: HealthMetrics, at_ms: int) -> HealthRecord:
    """Return `record` updated with the latest metrics."""
    is_full = _exceeds(metrics.memory, policy.memory_above)
    is_slow = _exceeds(metrics.response_ms, policy.slower_than_ms)
    value = metrics.command_values.get(policy.name)
    is_high = _exceeds(value, policy.command_above)
    is_healthy = (
        _is_within(value, policy.command_above)
        and _is_within(metrics.memory, policy.memory_above)
        and _is_within(metrics.response_ms, policy.slower_than_ms)
    )
    unhealthy_ms = record.last_unhealthy_ms if is_healthy else at_ms
    helped = at_ms - max(unhealthy_ms, record.restarted_ms) >= policy.restart_every_ms
    return replace(
        record,
        high_memory_since_ms=(record.high_memory_since_ms or at_ms) if is_full else None,
        slow_since_ms=(record.slow_since_ms or at_ms) if is_slow else None,
        high_value_since_ms=(record.high_value_since_ms or at_ms) if is_high else None,
        stayed_slow=record.stayed_slow and not _is_within(metrics.response_ms, policy.slower_than_ms),
        last_unhealthy_ms=unhealthy_ms,
        consecutive_restarts=0 if helped else record.consecutive_restarts,
    )


def find_violation(policy: Policy, record: HealthRecord, metrics: HealthMetrics, at_ms: int) -> Phrase | None:
    """Return a message that describes how the policy is violated, or None if it is not."""
    duration_ms = policy.lasting_ms
    if record.high_memory_since_ms is not None and at_ms - record.high_memory_since_ms >= duration_ms:
        return message("breach-memory", percent=policy.memory_above or 0, seconds=duration_ms // 1_000)
    if record.slow_since_ms is not None and at_ms - record.slow_since_ms >= duration_ms:
        return message("breach-slow", ms=policy.slower_than_ms or 0, seconds=duration_ms // 1_000)
    if record.high_value_since_ms is not None and at_ms - record.high_value_since_ms >= duration_ms:
        return message("breach-command", limit=f"{policy.command_above:.15g}", seconds=duration_ms // 1_000)
    if _exceeds(metrics.requests, policy.requests_above):
        return message("breach-requests", count=policy.requests_above or 0)
    if policy.older_than_ms is not None and _exceeds(metrics.age_ms, policy.older_than_ms):
        return message("breach-age", minutes=policy.older_than_ms // 60_000)
    return None


def _exceeds(value: float | None, threshold: float | None) -> bool:
    return value is not None and threshold is not None and value > threshold


def _is_within(value: float | None, threshold: float | None) -> bool:
    """Return whether there is no threshold, or the value is known and does not exceed it."""
    return threshold is None or (value is not None and value <= threshold)


def may_restart(policy: Policy, record: HealthRecord, at_ms: int) -> bool:
    """Return whether the interval since the last restart has passed.

    The interval doubles with each further restart that has not helped. Once the limit is reached, the
    minimum applies again, so that the alarm is not delayed.
    """
    doublings = 0 if is_restart_limit_reached(policy, record) else max(record.consecutive_restarts - 1, 0)
    return not record.restarted_ms or at_ms - record.restarted_ms >= policy.restart_every_ms << doublings


def is_restart_limit_reached(policy: Policy, record: HealthRecord) -> bool:
    """Return whether restarts have failed to help too often, or the last one had no effect at all."""
    had_no_effect = record.stayed_slow and record.slow_since_ms is not None and not record.has_high_usage
    return had_no_effect or record.consecutive_restarts >= policy.restarts_most


def record_restart(record: HealthRecord, at_ms: int) -> HealthRecord:
    """Return a new record for a service that is being restarted.

    A restart for age or request count does not count toward the restart limit.
    """
    was_unhealthy = record.has_high_usage or record.slow_since_ms is not None
    return HealthRecord(
        restarted_ms=at_ms,
        consecutive_restarts=record.consecutive_restarts + was_unhealthy,
        stayed_slow=record.slow_since_ms is not None,
    )
