"""The one loop in which a command waits for the agents to finish an operation.

A command supplies a function that fetches a report, and a goal that evaluates the report. This module owns
the timeouts, the reconnection to a restarting agent, the progress line and the exit code.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from agent.api.errors import AgentTimeoutError, Unreachable
from agent.api.reports import MoveReport
from agent.health.goals import BLOCKED_GRACE_S, IDLE_TIMEOUT_S, Observation
from agent.terminal import exits
from agent.terminal.output import ProgressLine

POLL_INTERVAL_S = 0.1
PAUSE_FACTOR, MAX_PAUSE_S = 5, 5.0  # The backoff after a poll, relative to its duration and at most.
NO_RESPONSE = (Unreachable, AgentTimeoutError)  # The errors of an agent that may only be restarting.
_WATCH_HINT = "follow the progress with `kage status --watch`"


@dataclass(frozen=True)
class WaitResult:
    """The outcome of waiting for a goal. `timed_out` distinguishes a timeout from a definite failure."""

    reached: bool
    text: str
    took_s: float
    timed_out: bool = False
    rolled_back: bool = False

    @property
    def exit_code(self) -> int:
        """Return the exit code of a command that ends with this result."""
        return exits.OK if self.reached else exits.TIMED_OUT if self.timed_out else exits.REFUSED

    def to_report(self) -> MoveReport:
        """Return this result as the `--json` output of an accepted command."""
        return MoveReport(
            accepted=True,
            reached=self.reached,
            text=self.text,
            took_ms=round(self.took_s * 1_000),
            rolled_back=self.rolled_back,
        )


class WaitTimer:
    """The timeouts and the grace period of one goal, which start when the timer is created."""

    def __init__(
        self, timeout_s: float | None, idle_s: float | None = None, *, is_default: bool = False
    ) -> None:
        self._default_s = timeout_s if is_default else None
        self._timeout_s, self._idle_s = timeout_s, idle_s
        self._started_at = self._active_at = time.monotonic()
        self._blocked_since: float | None = None

    def conclude(self, observation: Observation) -> WaitResult | None:
        """Return the result if the wait ends with this observation, and otherwise None."""
        now = time.monotonic()
        took_s = now - self._started_at
        if observation.reached or observation.failed or observation.rolled_back:
            return WaitResult(
                observation.reached, observation.text, took_s, rolled_back=observation.rolled_back
            )
        self._blocked_since = (self._blocked_since or now) if observation.blocker else None
        if self._blocked_since is not None and now - self._blocked_since >= BLOCKED_GRACE_S:
            return WaitResult(reached=False, text=observation.blocker, took_s=took_s)
        if observation.active:
            self._active_at = now
        if self._timeout_s is not None:
            self._timeout_s = max(self._timeout_s, observation.allowed_s)
            if observation.has_overtime and self._default_s is not None:
                self._timeout_s = max(self._timeout_s, took_s + self._default_s)
        if not self._has_expired(now):
            return None
        state = observation.text or observation.progress
        text = f"timed out; current state: {state}" if state else "timed out"
        return WaitResult(
            reached=False, text=text, took_s=time.monotonic() - self._started_at, timed_out=True
        )

    def _has_expired(self, now: float) -> bool:
        if self._idle_s is None:
            return has_timed_out(self._timeout_s, self._started_at, self._active_at)
        is_late = self._timeout_s is not None and now - self._started_at >= self._timeout_s
        return is_late or now - self._active_at >= self._idle_s


@dataclass(frozen=True, kw_only=True)
class WaitOptions:
    """The options of a command that waits for its result."""

    timeout: int | None  # In milliseconds. None selects the idle timeout.
    json: bool
    is_default_timeout: bool = False  # Whether `timeout` is a default, which a slow start or stop may extend.
    no_wait: bool = False  # Return as soon as the agent has accepted the request.


@dataclass(frozen=True, kw_only=True)
class Waiter:
    """The settings of a wait. Without `timeout_s` and `idle_s`, the idle timeout is `IDLE_TIMEOUT_S`."""

    timeout_s: float | None = None  # The limit for the whole wait.
    idle_s: float | None = None  # The limit for a period without an `active` observation.
    is_default: bool = False  # Whether `timeout_s` is a default, which restarts while work may take overtime.
    interval_s: float | None = None  # The default is `POLL_INTERVAL_S`.
    backs_off: bool = False  # Whether to poll less often on a busy host.
    reconnects: bool = True  # Whether an agent that does not respond may return.
    shows_progress: bool = False
    on_progress: Callable[[str], None] | None = None  # Receives the texts instead of the progress line.
    interrupt_hint: str = _WATCH_HINT

    @classmethod
    def from_options(
        cls, options: WaitOptions, interrupt_hint: str = _WATCH_HINT, *, interval_s: float | None = None
    ) -> Waiter:
        """Return the settings for a command's `--timeout` and `--json`."""
        return cls(
            timeout_s=None if options.timeout is None else options.timeout / 1_000,
            is_default=options.is_default_timeout,
            interval_s=interval_s,
            shows_progress=not options.json,
            interrupt_hint=interrupt_hint,
        )

    def until[Report](
        self, fetch: Callable[[], Report], goal: Callable[[Report], Observation]
    ) -> tuple[WaitResult, Report]:
        """Poll until `goal` is reached, fails, stays blocked or times out. Also return the last report.

        If the agent does not respond, polling continues until the timeout and then raises the client's error.
        """
        timer = WaitTimer(self.timeout_s, self.idle_s, is_default=self.is_default)
        interval_s = POLL_INTERVAL_S if self.interval_s is None else self.interval_s
        with ProgressLine(enabled=self.shows_progress, interrupt_hint=self.interrupt_hint) as line:
            while True:
                polled_at = time.monotonic()
                try:
                    report = fetch()
                except NO_RESPONSE as error:
                    observation = Observation(text=error.text)
                    if not self.reconnects or timer.conclude(observation) is not None:
                        raise
                else:
                    observation = goal(report)
                    if (result := timer.conclude(observation)) is not None:
                        return result, report
                (self.on_progress or line.update)(observation.progress or observation.text)
                backoff_s = min(PAUSE_FACTOR * (interval_s + time.monotonic() - polled_at), MAX_PAUSE_S)
                time.sleep(backoff_s if self.backs_off else interval_s)


def all_of(observations: Iterable[Observation]) -> Observation:
    """Combine the goals of concurrent operations. A failure ends the wait once the others have ended."""
    unmet = [seen for seen in observations if not seen.reached]
    if not unmet:
        return Observation(reached=True)
    text = "; ".join(seen.blocker or seen.text or seen.progress for seen in unmet)
    undecided = [seen for seen in unmet if not (seen.failed or seen.rolled_back)]
    if not undecided:
        return Observation(failed=True, text=text, rolled_back=all(seen.rolled_back for seen in unmet))
    return Observation(
        blocker=text if all(seen.blocker for seen in undecided) else "",
        text=text,
        active=any(seen.active for seen in undecided),
        has_overtime=any(seen.has_overtime for seen in undecided),
    )


def pending(text: str) -> Observation:
    """Return the observation of a goal that is reached once `text`, the remaining work, is empty."""
    return Observation(reached=not text, text=text)


def has_timed_out(timeout_s: float | None, started_at: float, last_activity_at: float) -> bool:
    """Return whether a wait has timed out.

    The limit is `timeout_s` after `started_at` or, if `timeout_s` is None, `IDLE_TIMEOUT_S` after
    `last_activity_at` (when a resource action was last seen running). Both times come from the monotonic
    clock.
    """
    now = time.monotonic()
    return now - last_activity_at >= IDLE_TIMEOUT_S if timeout_s is None else now - started_at >= timeout_s
