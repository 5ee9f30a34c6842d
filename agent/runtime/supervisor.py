"""Supervision of the agent's long-lived tasks, each of which is either critical or restartable.

Invariants:
- A failure of a critical task propagates, which terminates the process.
- A failure of a restartable task affects no other task. The task is restarted with backoff.
- A series of failures of one task raises one alarm, and a second one if it endangers a takeover.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from agent.core.effects import Kind
from agent.core.text.phrases import message
from agent.notify.conditions import Conditions

BACKOFF_S = (1.0, 2.0, 5.0, 15.0, 60.0)  # the delays before successive restarts; the last one repeats
SERIES_GAP_S = 600.0  # A failure starts a new series if the previous failure is older than this.
STABLE_S = 60.0  # A restarted task counts as failing until it has run for this long.
MAX_ERROR_LENGTH = 200

Run = Callable[[], Coroutine[Any, Any, None]]

_log = logging.getLogger(__name__)


class FatalError(Exception):
    """A failure that is already terminating the agent.

    The supervisor raises no alarm for it, because that alarm would claim that the agent continues to run.
    """


@dataclass(frozen=True)
class Job:
    """A long-lived task for the supervisor to run. The job is finished when `run` returns."""

    name: str
    run: Run
    is_critical: bool
    is_for_takeover: bool = False


def critical(name: str, run: Run) -> Job:
    """Declare a job whose failure terminates the agent."""
    return Job(name, run, is_critical=True)


def restartable(name: str, run: Run) -> Job:
    """Declare a job that is restarted after a failure. It must be safe to call `run` again."""
    return Job(name, run, is_critical=False)


def for_takeover(name: str, run: Run) -> Job:
    """Declare a restartable job that a takeover needs. An incident is opened if it keeps failing."""
    return Job(name, run, is_critical=False, is_for_takeover=True)


class Supervisor:
    """Starts the agent's long-lived tasks, restarts the restartable ones, and reports their failures."""

    def __init__(self, conditions: Conditions) -> None:
        self._conditions = conditions
        # For each job: the number of failures in the current series, and the time of the last one.
        self._failures: dict[str, tuple[int, float]] = {}

    def start(self, group: asyncio.TaskGroup, *jobs: Job) -> list[asyncio.Task[None]]:
        """Start `jobs` in `group`, in order, and return their tasks."""
        return [
            group.create_task(job.run() if job.is_critical else self._keep_running(job), name=job.name)
            for job in jobs
        ]

    def report(self, name: str, error: Exception, *, is_for_takeover: bool = False) -> int:
        """Log a task's failure, and raise an alarm if it is the first of a series.

        Return the number of earlier failures in the series.
        """
        if isinstance(error, FatalError):
            return 0
        now = time.monotonic()
        earlier, last_at = self._failures.get(name, (0, now))
        if now - last_at > SERIES_GAP_S:
            earlier = 0
        self._failures[name] = earlier + 1, now
        cause = _describe(error)
        _log.error("The task %s failed: %s", name, cause, exc_info=None if earlier else error)
        if not earlier:
            self._conditions.set(
                Kind.DUTY_BROKE, name, message("task-failed", task=name, why=cause), announce=True
            )
        self._conditions.note_task_failure(
            name,
            message("task-failing", task=name, why=cause),
            lifetime_s=_backoff_s(earlier) + STABLE_S,
            needed_as=name if is_for_takeover else "",
        )
        return earlier

    async def _keep_running(self, job: Job) -> None:
        """Restart `job` with backoff after each failure, until it returns normally."""
        supervising = asyncio.current_task()
        assert supervising is not None
        while True:
            try:
                await job.run()
            except Exception as error:  # noqa: BLE001 (a defect in a feature must not stop the heartbeats)
                earlier = self.report(job.name, error, is_for_takeover=job.is_for_takeover)
            else:
                self._conditions.clear(Kind.DUTY_BROKE, job.name)
                return
            if supervising.cancelling():  # The job failed while it was being cancelled.
                raise asyncio.CancelledError
            await asyncio.sleep(_backoff_s(earlier))


def _backoff_s(earlier_failures: int) -> float:
    return BACKOFF_S[min(earlier_failures, len(BACKOFF_S) - 1)]


def _describe(error: Exception) -> str:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {error}"[:MAX_ERROR_LENGTH]
