"""Runs the resources' health checks at their intervals, and adds their results to those of the kits.

The core does not see single checks. It is asked to check a resource when the resource's health changes, so a
passing check costs no step of the core.

Invariants:
- A health check never decides whether a resource is running on this node. Another node or process may answer
  it, and a resource that fails it must still be stopped. It counts only while the resource is in service.
- The check of a `track` resource runs on every node. Its failure makes the node ineligible
  (`agent.core.policy.tracking`), and never counts as a failure of the resource.
- However many checks are due at once, the event loop can serve heartbeats between the starts of any two.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from agent.core.context import NodeContext
from agent.core.enums import Action, Health
from agent.core.events import Event, Suspected, Tracked
from agent.core.ids import Tag
from agent.core.messages import shorten_reason
from agent.core.model import TrackResult
from agent.core.state import Activity, Goal, ResourceRecord
from agent.executor.probe import Probe
from agent.system.clock import boottime_ms
from recovery_kits.contract import Check

START_POLL_INTERVAL_S = 0.25  # The longest pause between checks while a restore or recovery waits for one.

_PASSIVE_ACTIONS = (Action.CHECK, Action.REASSERT)
_NO_RESULT = Check.unknown("the health check has no result yet")


@dataclass
class Verdict:
    """The health of a resource according to its consecutive check results."""

    fall: int
    rise: int
    check: Check = _NO_RESULT
    _failures: int = 0
    _successes: int = 0

    def record(self, result: Check) -> None:
        """Count the result of one check. Until a check has passed, fewer than `fall` failures are UNKNOWN."""
        self._failures = self._failures + 1 if result.health is Health.FAILED else 0
        self._successes = self._successes + 1 if result.health is Health.OK else 0
        if self.check.health is Health.FAILED:
            if self._failures or self._successes >= self.rise:
                self.check = result
        elif not 0 < self._failures < self.fall:
            self.check = result
        elif self.check.health is Health.UNKNOWN:
            self.check = Check.unknown(result.why)


class HealthMonitor:
    """The state of one resource's health check on this node."""

    def __init__(self, probe: Probe) -> None:
        self.probe = probe
        self.in_service = False
        self.task: asyncio.Task[None] | None = None
        self.verdict = self._new_verdict()
        # Resolved when the running monitor has its first result, or is stopped.
        self.first_result: asyncio.Future[None] | None = None

    @property
    def check(self) -> Check:
        """Return the result to add to the kit's check while the resource is in service."""
        check = self.verdict.check
        return Check.unknown(check.why) if self.probe.tracked and check.health is Health.FAILED else check

    async def wait_until_passing(self, report_progress: Callable[[str], None]) -> Check:
        """Repeat the check until it no longer fails, and return that result. The caller sets the timeout."""
        report_progress(f"waiting for the health check of {self.probe.settings.target}")
        result = _NO_RESULT
        try:
            while (result := await self.probe.run()).health is Health.FAILED:  # noqa: ASYNC110 (it polls)
                await asyncio.sleep(min(self.probe.settings.interval_ms / 1_000, START_POLL_INTERVAL_S))
        except asyncio.CancelledError as cancelled:
            cancelled.add_note(result.why)
            raise
        self.verdict = self._new_verdict(result)
        return result

    async def check_once(self) -> None:
        """Run the check without an agent, and count its result as if the resource were in service."""
        self.verdict.check, self.in_service = await self.probe.run(), True

    def stop(self) -> None:
        """Stop the periodic checks, and discard their results."""
        if self.task is not None:
            self.task.cancel()
        self.release_waiters()
        self.task, self.verdict = None, self._new_verdict()

    def _new_verdict(self, check: Check = _NO_RESULT) -> Verdict:
        return Verdict(self.probe.settings.fall, self.probe.settings.rise, check)

    def release_waiters(self) -> None:
        """Resume the actions that wait for the first result."""
        if self.first_result is not None:
            self.first_result.set_result(None)
            self.first_result = None


class HealthChecks:
    """Runs one task for each resource whose health check is due to run on this node."""

    def __init__(
        self, group: asyncio.TaskGroup, feed: Callable[[Event], None], redact: Callable[[str], str] = str
    ) -> None:
        self._group, self._feed, self._redact = group, feed, redact
        self._monitors: dict[Tag, HealthMonitor] = {}
        self._records: dict[Tag, ResourceRecord] = {}  # The core's state of each monitored resource.
        self._start_lock = asyncio.Lock()

    def monitor_of(self, tag: Tag) -> HealthMonitor | None:
        """Return the monitor of a resource, or None if the resource has no health check."""
        return self._monitors.get(tag)

    def use(self, probes: Mapping[Tag, Probe]) -> None:
        """Replace the health checks. One whose settings are unchanged keeps running, with its results."""
        previous, self._monitors = self._monitors, {}
        for tag, probe in probes.items():
            monitor = self._monitors[tag] = previous.pop(tag) if tag in previous else HealthMonitor(probe)
            if not monitor.probe.is_same_check(probe):
                monitor.probe = probe  # A restore that is waiting continues with the new check.
                monitor.stop()
        for tag, monitor in previous.items():
            monitor.stop()
            self._records.pop(tag, None)

    def after_step(self, node_context: NodeContext) -> None:
        """Start and stop the periodic checks to match the resources' states after a step of the core."""
        if not self._monitors:
            return
        for machine in node_context.machines.values():
            for tag, record in machine.state.resources.items():
                if (monitor := self._monitors.get(tag)) is None:
                    continue
                self._records[tag] = record
                monitor.in_service = machine.state.goal is Goal.UP and _is_running(record)
                if (monitor.in_service or monitor.probe.tracked) is (monitor.task is not None):
                    continue
                if monitor.task is not None:
                    monitor.stop()
                    continue
                if monitor.verdict.check is _NO_RESULT:
                    monitor.first_result = asyncio.get_running_loop().create_future()
                monitor.task = self._group.create_task(self._run(tag, monitor), name=f"health check {tag}")

    def abandon(self) -> None:
        """Stop all checks, because the agent is exiting."""
        self.use({})

    async def _run(self, tag: Tag, monitor: HealthMonitor) -> None:
        clock, interval_s = asyncio.get_running_loop().time, monitor.probe.settings.interval_ms / 1_000
        while True:
            async with self._start_lock:
                await asyncio.sleep(0)
            due_s = clock() + interval_s
            result, before = await monitor.probe.run(), monitor.verdict.check
            monitor.verdict.record(result)
            monitor.release_waiters()
            self._report(tag, monitor, before)
            await asyncio.sleep(max(due_s - clock(), 0))

    def _report(self, tag: Tag, monitor: HealthMonitor, before: Check) -> None:
        """Give the core a tracked result that it lacks, and request a check if the health has changed."""
        check = monitor.verdict.check
        if monitor.probe.tracked:
            result = TrackResult(check.health, shorten_reason(self._redact(check.why)))
            if self._records[tag].track != result:
                self._feed(Tracked(boottime_ms(), tag, result))
        if monitor.in_service and check.health is not (Health.OK if before is _NO_RESULT else before.health):
            self._feed(Suspected(boottime_ms(), tag))


def _is_running(record: ResourceRecord) -> bool:
    """Return whether a resource is active, and no action is starting or stopping it."""
    return record.activity is Activity.ACTIVE and (
        record.running is None or record.running.action in _PASSIVE_ACTIONS
    )
