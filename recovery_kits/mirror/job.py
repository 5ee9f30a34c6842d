"""Background jobs for the `kage mirror` subcommands that take too long for the operator to wait.

Invariants:
- At most one job per mirror runs at a time.
- The result of a job remains available until the next job starts.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from typing import Any

from recovery_kits.contract import CommandFailed, KitError
from recovery_kits.mirror.creation import DiskOccupiedError
from recovery_kits.mirror.nbd.protocol import NbdError

ProgressCallback = Callable[[float], None]
"""A callback through which a job reports its progress in percent."""


@dataclass
class Job:
    """The status of one background `kage mirror` subcommand, as serialized in the kit's details."""

    verb: str  # the subcommand, such as "create"
    state: str = "running"  # "running" | "done" | "failed"
    percent: float | None = None
    text: str = ""  # the result or error message


class Jobs:
    """Runs the background jobs of one mirror, one at a time, and retains the status of the latest job."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._job: Job | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def running(self) -> str:
        """Return the subcommand of the running job, or "" if no job is running."""
        return self._job.verb if self._job is not None and self._job.state == "running" else ""

    def start(self, subcommand: str, work: Callable[[ProgressCallback], Awaitable[str]]) -> None:
        """Start `work` as a background job. No other job may be running.

        The string that `work` returns, or the message of its error, becomes the job's result text.
        """
        assert not self.running
        self._job = Job(subcommand)
        self._task = asyncio.create_task(self._run(self._job, work), name=f"mirror {subcommand}")

    def details(self) -> dict[str, Any] | None:
        """Return the latest job's status for the kit's details, or None if no job has run."""
        return None if self._job is None else asdict(self._job)

    async def _run(self, job: Job, work: Callable[[ProgressCallback], Awaitable[str]]) -> None:
        def report_progress(percent: float) -> None:
            job.percent = round(percent, 1)

        try:
            job.text, job.state = await work(report_progress), "done"
        except (KitError, CommandFailed, NbdError, DiskOccupiedError, OSError) as error:
            reason = error.reason if isinstance(error, KitError) else str(error)
            # Keep only the first line, because a failed program can produce a lot of output.
            job.text, job.state = reason.partition("\n")[0], "failed"
        except BaseException:
            job.state = "failed"
            raise
        finally:
            self._log(f"{job.verb}: {job.state}{': ' if job.text else ''}{job.text}")
