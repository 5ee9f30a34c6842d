"""Lets a start, or the planned stop of a healthy application, outlast its default timeout while it works.

The application is observed from half of the timeout on, so an ordinary action costs nothing. Each sign of
progress then grants another half of the timeout. The unit or the container enforces its own limit.

Invariants:
- A timeout that the configuration sets is never prolonged, and neither is an action after a lost lease.
- A start needs disk I/O or a request for more time, because a process that spins also uses the CPU.
- For a stop, any activity of the application is enough, because killing it loses data. The exception is the
  timer of an idle unit that has neither a stop timeout nor storage that moves.
- A unit is idle only on evidence: once it may have passed any data on, it never is.
- The disk I/O of a recovered server that answers clients, but not its check, is only its access log.
- An application that answers 503 must read far more than it writes, because it may be serving other pages.
- An action without progress times out exactly as it would without this module.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from agent.config.model import Config, ResourceSetup
from agent.core.context import NodeContext
from agent.core.effects import Kind, Notice, Severity, StartAction, notify
from agent.core.enums import REMOVALS, Action, Outcome
from agent.core.ids import HierarchyId, Tag
from agent.core.phrases import Phrase, message
from agent.core.policy import planned_work
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Goal
from agent.executor.terminations import TerminationLog
from agent.executor.work_meter import Work, WorkMeter
from agent.system.clock import boottime_ms
from agent.system.conditions import Conditions
from recovery_kits import registry
from recovery_kits.linux.output_watch import OutputWatch
from recovery_kits.sdk.bystanders import Bystander
from recovery_kits.sdk.traces import LeavesTraces, Traces
from recovery_kits.sdk.workload import PlannedStops, ShowsWorkload

END_WAIT = "end-wait"  # The verb of the control request with which the operator ends a prolonged action.
SAMPLES_PER_TIMEOUT = 60
# The log of a stop is read at doubling intervals, because the supervisor may kill the application early.
MIN_LOG_INTERVAL_S = 2.0
MAX_LOG_INTERVAL_S = 30.0
SLOW_STOP_S = 8.0  # From then on, the status and the waiting command show a planned stop.
MIN_DISK_BYTES = 1 << 20  # Less than this in half of a timeout may be only the log of a retry loop.
MIN_CPU_SHARE = 0.02  # An idle process stays below this with its timers.
MIN_LOAD_RATIO = 10  # An application that loads reads this many bytes from disk for each one that it writes.
_STARTS = frozenset({Action.RESTORE, Action.RECOVER})


def ignores_timers(config: Config, name: HierarchyId) -> bool:
    """Return whether a hierarchy has the defaults of 0.7, and no resource that may provide storage."""
    if name not in config.with_0_7_defaults:
        return False
    resources = next(spec.resources for spec in config.cluster.hierarchies if spec.name == name)
    return not any(_may_provide_storage(config.resources[resource.tag]) for resource in resources)


def _may_provide_storage(setup: ResourceSetup) -> bool:
    if setup.kit == "systemd":
        return any(parameters.unit.endswith(".mount") for parameters in setup.parameters.values())
    return not {"disks", "files"}.isdisjoint(registry.kits()[setup.kit].brings)


class ProgressWatch:
    """The search for signs of progress in one start or planned stop."""

    def __init__(self, action: Action, *, ignores_timers: bool = False) -> None:
        """Create the watch. With `ignores_timers`, an idle unit without a stop timeout makes no progress."""
        self.sees_all_work = False  # Whether the last sample found processes, none of them a stop command.
        self._action = action
        self._ignores_timers = ignores_timers
        self._sampled_at_s = time.monotonic()
        self._meter = WorkMeter()
        self._output = OutputWatch()
        self._disk_bytes = 0  # The disk I/O since the last sign of progress.
        self._loaded_bytes = 0  # The reads since then that the application's output does not explain.

    async def has_progressed(
        self, kit: ShowsWorkload, *, ignores_disk: bool = False, needs_loading: bool = False
    ) -> bool:
        """Take a sample, and return whether it shows progress. With `needs_loading`, only reads can."""
        workload = await kit.find_workload(self._action)
        work = await asyncio.to_thread(self._meter.measure, workload)
        self.sees_all_work = bool(workload.pids) and not workload.command_pids
        if needs_loading:
            return self._has_loaded(work)
        is_stop = self._action in REMOVALS
        is_idle = self._is_idle(work) and self._ignores_timers and workload.lacks_stop_timeout
        if is_idle and is_stop:
            await asyncio.to_thread(self._output.inspect, self._meter.application_pids)
        self._disk_bytes += 0 if ignores_disk else work.disk_bytes
        if self._disk_bytes >= MIN_DISK_BYTES:
            self._disk_bytes = 0
            return True
        is_active = work.awaits_disk or (work.cpu_ns > 0 and (self._output.may_send or not is_idle))
        return workload.has_requested_time or (is_stop and is_active)

    async def close(self) -> None:
        """Release the counters that the samples of a stop may have attached to the application."""
        if self._ignores_timers and self._action in REMOVALS:
            await asyncio.shield(asyncio.to_thread(self._output.close))

    def _has_loaded(self, work: Work) -> bool:
        """Return whether the application has read enough data that it has not passed on to its clients."""
        self._loaded_bytes += work.read_bytes - MIN_LOAD_RATIO * work.written_bytes
        if self._loaded_bytes < MIN_DISK_BYTES:
            return False
        self._loaded_bytes = 0
        return True

    def _is_idle(self, work: Work) -> bool:
        """Return whether a sample shows neither writes, nor a wait for a disk, nor appreciable CPU time."""
        elapsed_s = time.monotonic() - self._sampled_at_s
        self._sampled_at_s += elapsed_s
        is_computing = work.cpu_ns / 1e9 >= MIN_CPU_SHARE * elapsed_s
        return not (work.disk_bytes or work.written_bytes or work.is_blocked or is_computing)


@dataclass
class _WatchedAction:
    """A running start or stop. Times are in seconds on the event loop's clock."""

    request: StartAction
    max_ms: int = 0  # The longest that progress may prolong the action, or 0.
    is_planned_stop: bool = False
    is_kill_reported: bool = False
    is_prolonged: bool = False
    is_watched: bool = False  # Whether a lack of progress proves that the application is idle.
    progress_until_s: float = -math.inf  # The end of the time that the last sign of progress has earned.
    granted_until_s: float = -math.inf  # That time, limited by `max_ms`.


def _format_time(unix_time: float) -> str:
    return time.strftime("%H:%M:%S %Z", time.localtime(unix_time))


async def _read_no_message(_tag: Tag, _traces: Traces, _since: float) -> str:
    return ""


async def _serves_nobody() -> bool:
    return False


class Overtime(PlannedStops):
    """The extra time of this node's running starts and stops."""

    def __init__(
        self,
        conditions: Conditions | None = None,
        emit: Callable[[Notice], object] = lambda _notice: None,
        *,
        ignores_timers: Callable[[HierarchyId], bool] = lambda _name: False,
    ) -> None:
        self._ignores_timers = ignores_timers
        # Returns the masked line that an application has logged since a time, or "". It raises no exception.
        self.read_last_message: Callable[[Tag, Traces, float], Awaitable[str]] = _read_no_message
        self._conditions = conditions or Conditions(emit)
        self._emit = emit
        self._context: NodeContext | None = None
        self._actions = dict[Tag, _WatchedAction]()
        self._unstarted = set[Tag]()  # The resources whose last start has not succeeded.
        self._last_messages = dict[Tag, str]()  # Each lasts from a slow stop through its forced stop.
        self._idle = set[Tag]()  # The resources whose stop has just timed out without any progress.
        self._terminations = TerminationLog(emit)

    def after_step(self, context: NodeContext) -> None:
        """Use the core's current state for the decisions that follow."""
        self._context = context
        self._terminations.flush(context)

    def begin(self, request: StartAction) -> None:
        """Classify an action that the core has just requested. A later command does not change that."""
        machine = self._find_machine(request)
        if machine is None or self._context is None:
            return
        tag = request.tag
        spec = machine.spec_of(tag)
        if request.action is not Action.FORCE_REMOVE:
            self._last_messages.pop(tag, None)
            self._idle.discard(tag)
        if request.action in _STARTS:
            self._unstarted.add(tag)
            self._actions[tag] = _WatchedAction(request, request.most_ms if spec.may_prolong_start else 0)
        elif request.action in REMOVALS and planned_work.stops_resource(self._context, machine, tag):
            needed = (machine.state.resources[other] for other in (tag, *machine.dependencies(tag)))
            is_healthy = tag not in self._unstarted and not any(record.failed_why for record in needed)
            may_prolong = request.action is Action.REMOVE and is_healthy and spec.may_prolong_stop
            max_ms = spec.max_stop_ms if may_prolong else 0
            self._actions[tag] = _WatchedAction(request, max_ms, is_planned_stop=True)

    def finish(self, request: StartAction, outcome: Outcome) -> None:
        """Forget a finished action, and end its condition."""
        if outcome is Outcome.OK:
            self._unstarted.discard(request.tag)
        if (action := self._actions.pop(request.tag, None)) is None:
            return
        self._conditions.clear(Kind.ACTION_PROLONGED, request.tag)
        is_idle = action.is_watched and action.progress_until_s <= asyncio.get_running_loop().time()
        if is_idle and outcome is Outcome.TIMED_OUT:
            self._idle.add(request.tag)

    def is_planned_stop(self, tag: Tag) -> bool:
        """Return whether the running action of a resource is a graceful stop in planned work."""
        action = self._actions.get(tag)
        return action is not None and action.is_planned_stop and action.request.action is Action.REMOVE

    def may_continue(self, tag: str) -> bool:
        """Return whether a resource is in a planned stop that its activity may prolong."""
        action = self._actions.get(Tag(tag))
        return action is not None and action.is_planned_stop and self.may_prolong(Tag(tag))

    def may_prolong(self, tag: Tag) -> bool:
        """Return whether progress may prolong the running action of a resource."""
        action = self._actions.get(tag)
        if action is None or not action.max_ms or (machine := self._find_machine(action.request)) is None:
            return False
        return machine.state.harmless_by is None and not machine.state.ending

    def granted_until_s(self, tag: Tag) -> float:
        """Return the loop time until which progress has prolonged the running action of a resource."""
        return self._actions[tag].granted_until_s if self.may_prolong(tag) else -math.inf

    def report_kill(self, tag: str) -> None:
        """Raise an alarm if it was planned work that has killed a resource's application."""
        action = self._actions.get(Tag(tag))
        if action is None or not action.is_planned_stop or action.is_kill_reported:
            return
        action.is_kill_reported = True
        text = message("planned-kill", tag=tag)
        if tag in self._idle:
            text = message("planned-kill-idle", tag=tag)
        if line := self._last_messages.get(Tag(tag)):
            text = message("planned-kill-logged", what=text, line=line)
        name = action.request.hierarchy
        effect = notify(boottime_ms(), Kind.STOP_FORCED, Severity.ALARM, text, hierarchy=name, tag=Tag(tag))
        self._emit(effect.notice)

    def report_terminated(self, tag: str, processes: Collection[Bystander]) -> None:
        """Add processes to the event that follows the stop of the resource's hierarchy."""
        if processes and self._context is not None:
            for name, machine in self._context.machines.items():
                if tag in machine.state.resources:
                    self._terminations.add(name, processes)

    def announce(self, request: StartAction) -> None:
        """Show in the status of every node that an action has outlasted its timeout."""
        tag = request.tag
        is_stop = request.action in REMOVALS
        text = message("stop-prolonged", tag=tag) if is_stop else message("start-prolonged", tag=tag)
        if line := self._last_messages.get(tag):
            text = message("stop-prolonged-logged", tag=tag, why=line)
        action = self._actions[tag]
        self._conditions.set(
            Kind.ACTION_PROLONGED,
            tag,
            text,
            hierarchy=request.hierarchy,
            tag=tag,
            announce=not action.is_prolonged,
        )
        action.is_prolonged = True

    async def watch(
        self,
        tag: Tag,
        kit: ShowsWorkload,
        is_exempt: Callable[[], bool],
        serves_only_others: Callable[[], Awaitable[bool]] = _serves_nobody,
        *,
        may_be_loading: Callable[[], bool] = lambda: False,
    ) -> None:
        """Grant time for the progress of a resource's action, except while `is_exempt`, until cancelled.

        `serves_only_others` returns whether the application answers clients while its health check hangs.
        `may_be_loading` returns whether only the loading of data counts as progress.
        """
        action = self._actions[tag]
        request = action.request
        clock = asyncio.get_running_loop().time
        timeout_s = request.limit_ms / 1_000
        latest_s = clock() + action.max_ms / 1_000
        progress = ProgressWatch(request.action, ignores_timers=self._ignores_timers(request.hierarchy))
        await asyncio.sleep(timeout_s / 2)
        try:
            while True:
                is_only_logging = request.action is Action.RECOVER and await serves_only_others()
                has_progressed = await progress.has_progressed(
                    kit, ignores_disk=is_only_logging, needs_loading=may_be_loading()
                )
                action.is_watched = progress.sees_all_work
                if has_progressed and not is_exempt():
                    action.progress_until_s = clock() + timeout_s / 2
                    action.granted_until_s = min(action.progress_until_s, latest_s)
                await asyncio.sleep(timeout_s / SAMPLES_PER_TIMEOUT)
        finally:
            await progress.close()

    async def follow_stop(self, tag: Tag, kit: ShowsWorkload) -> None:
        """Track the last message of a planned stop, and show the stop once it is slow, until cancelled."""
        action = self._actions[tag]
        since = time.time()
        started_s = time.monotonic()
        due_s = MIN_LOG_INTERVAL_S
        while True:
            await asyncio.sleep(started_s + due_s - time.monotonic())
            if isinstance(kit, LeavesTraces):
                line = await self.read_last_message(tag, kit.traces(), since)
                self._last_messages[tag] = line or self._last_messages.get(tag, "")
            if due_s >= SLOW_STOP_S and not action.is_prolonged:
                own_limit_s = (await kit.find_workload(Action.REMOVE)).stop_deadline_s - started_s
                self._show_slow_stop(action, self._predict_end(action.request, since, own_limit_s))
            due_s += min(due_s, MAX_LOG_INTERVAL_S)

    def _predict_end(self, request: StartAction, since: float, own_limit_s: float) -> Phrase:
        """Describe the end of a stop that began at the Unix time `since`, given its supervisor's limit."""
        limit_s = request.limit_ms / 1_000
        # An application that has outlived its supervisor's limit has asked for more time.
        if time.time() - since < own_limit_s < limit_s:
            return message("kill-at-own-timeout", when=_format_time(since + own_limit_s))
        machine = self._find_machine(request)
        is_forced = machine is not None and machine.state.goal is Goal.DOWN  # A single resource never is.
        text = message(
            "kill-at-timeout" if is_forced else "stop-times-out", when=_format_time(since + limit_s)
        )
        return message("unless-working", what=text) if self.may_prolong(request.tag) else text

    def _show_slow_stop(self, action: _WatchedAction, prediction: Phrase) -> None:
        """Show a stop that is within its timeout, without an event and without lowering the health state."""
        if action.is_prolonged:
            return
        tag = action.request.tag
        text = message("stop-slow", tag=tag, then=prediction)
        if line := self._last_messages.get(tag):
            text = message("stop-slow-logged", tag=tag, why=line, then=prediction)
        name = action.request.hierarchy
        self._conditions.set(
            Kind.ACTION_PROLONGED, tag, text, hierarchy=name, tag=tag, announce=False, is_advisory=True
        )

    def _find_machine(self, request: StartAction) -> HierarchyMachine | None:
        machine = self._context.machines.get(request.hierarchy) if self._context else None
        return machine if machine is not None and request.tag in machine.state.resources else None
