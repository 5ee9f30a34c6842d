"""Runs the background tasks of recovery kits between actions.

`Kit.attend` runs while a resource is in service on this node, `Kit.stand_by` while it is known to be out of
service, and `Kit.withdraw` after it has been removed from the configuration.

Invariants:
- A resource has at most one background task, and none while its kit starts or stops the resource.
- `Kit.attend` also runs while only the health check fails, because it may remove the cause. For example, it
  discovers the backends of a load balancer.
- `Kit.attend` of a replicated resource continues until the resource is known to be stopped. After a failed
  stop, writes would otherwise wait forever for a failed replica.
- A task that raises an exception is reported once and restarted with backoff. It never crashes the agent.
- A resource is withdrawn only if it is known to be out of service on this node.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any
from weakref import WeakSet

from agent.core.context import NodeContext
from agent.core.effects import Kind, Severity
from agent.core.enums import Action
from agent.core.ids import Tag
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Activity, Goal, ResourceRecord
from agent.core.text.output import attach_output
from agent.core.text.phrases import message
from agent.executor.checks.health_checks import HealthMonitor
from agent.executor.kit_output import separate_error
from agent.executor.standby_records import StandbyRecords
from agent.notify.conditions import Conditions
from agent.system.log import mark_output
from recovery_kits.contract import Kit

RETRY_BACKOFF_S = (1.0, 2.0, 5.0, 10.0, 30.0)  # Delays after consecutive failures; the last value repeats.
STABLE_S = 30.0  # A restarted task counts as failing until it has run for this long.
CANCEL_TIMEOUT_S = 10.0  # How long an action waits for a cancelled background task before it starts anyway.

_log = logging.getLogger(__name__)
_PASSIVE_ACTIONS = frozenset(
    {Action.CHECK, Action.REASSERT}
)  # Actions that neither start nor stop a resource.
_Resource = tuple[Tag, str]  # A tag and a kit kind. The same tag with another kit is a different resource.


class TaskKind(Enum):
    """The background task that a resource's kit should be running between actions."""

    NONE = "none"
    WAIT = "wait"  # No task: the resource is out of service, but its hierarchy should run on this node.
    ATTEND = "attend"
    STAND_BY = "stand-by"
    WITHDRAW = "withdraw"  # The resource was removed from this node's configuration.


_OUT_OF_SERVICE = frozenset({TaskKind.WAIT, TaskKind.STAND_BY})


class BackgroundTasks:
    """Runs one task for each resource whose kit implements `attend`, `stand_by` or `withdraw`."""

    def __init__(
        self,
        group: asyncio.TaskGroup,
        conditions: Conditions,
        records: StandbyRecords,
        *,
        monitor_of: Callable[[Tag], HealthMonitor | None] = lambda _tag: None,
    ) -> None:
        self._group, self._conditions, self._records = group, conditions, records
        self._kits: dict[Tag, Kit[Any]] = {}
        self._current: dict[_Resource, tuple[TaskKind, Kit[Any]]] = {}
        self._tasks: dict[_Resource, asyncio.Task[None]] = {}
        self._cancelled: dict[Tag, set[asyncio.Task[None]]] = {}  # Cancelled tasks that have not exited yet.
        self._hung = WeakSet[asyncio.Task[None]]()  # Those that an action has already waited for in vain.
        self._monitor_of = monitor_of
        self._replicating = set[
            Tag
        ]()  # Replicated resources that were in service and have not stopped since.

    def use(self, kits: Mapping[Tag, Kit[Any]]) -> None:
        """Replace the set of kits. The next `after_step` call cancels the replaced kits' tasks."""
        self._kits = {tag: kit for tag, kit in kits.items() if _has_background_tasks(kit)}

    def withdraw_removed(self, kits: Mapping[Tag, Kit[Any]]) -> None:
        """Register resources that were on standby in the agent's previous run and are no longer configured.

        The next `after_step` call runs `Kit.withdraw` for them.
        """
        self._current |= {(tag, kit.kind): (TaskKind.STAND_BY, kit) for tag, kit in kits.items()}

    def after_step(self, node_context: NodeContext) -> None:
        """Start and cancel background tasks to match the resources' states after a step of the core."""
        if not self._kits and not self._current:
            return
        wanted = {
            (tag, kit.kind): (
                _desired_task(machine, record, self._monitor_of(tag), replicates=tag in self._replicating),
                kit,
            )
            for machine in node_context.machines.values()
            for tag, record in machine.state.resources.items()
            if (kit := self._kits.get(tag)) is not None
        }
        for resource in self._current | wanted:
            if (desired := wanted.get(resource)) != self._current.get(resource):
                self._switch_task(resource, desired)

    async def wait_until_stopped(self, tag: Tag) -> None:
        """Wait until a resource's cancelled background tasks have exited, for at most `CANCEL_TIMEOUT_S`."""
        if cancelled := self._cancelled.get(tag, set()).difference(self._hung):
            _, pending = await asyncio.wait(cancelled, timeout=CANCEL_TIMEOUT_S)
            self._hung.update(pending)

    def abandon(self) -> None:
        """Cancel all background tasks because the agent is exiting. Their processes keep running."""
        for task in self._tasks.values():
            task.cancel()

    def _switch_task(self, resource: _Resource, desired: tuple[TaskKind, Kit[Any]] | None) -> None:
        """Cancel a resource's background task, update its standby record, and start the task that is now due.

        `desired` is None if the resource is no longer configured.
        """
        tag, _ = resource
        cancelled = self._cancelled.setdefault(tag, set())
        if (previous := self._tasks.pop(resource, None)) is not None and previous.cancel():
            cancelled.add(previous)
            previous.add_done_callback(cancelled.discard)
        self._conditions.clear(Kind.DUTY_BROKE, f"{tag}/task")
        is_first = resource not in self._current
        if desired is None:
            last, kit = self._current.pop(resource)
            task_kind = TaskKind.WITHDRAW if last in _OUT_OF_SERVICE else TaskKind.NONE
        else:
            task_kind, kit = self._current[resource] = desired
        if task_kind is TaskKind.ATTEND and kit.replicated:
            self._replicating.add(tag)
        elif task_kind is not TaskKind.NONE or desired is None:
            self._replicating.discard(tag)
        if task_kind in _OUT_OF_SERVICE:
            self._records.add(tag, kit)
        elif task_kind is TaskKind.ATTEND or (task_kind is TaskKind.NONE and not is_first):
            # The previous run's record stays valid until the first check has a result.
            self._records.discard(tag, kit)
        if task_kind not in {TaskKind.NONE, TaskKind.WAIT}:
            coroutine = self._run_task(tag, task_kind, kit, set(cancelled))
            self._tasks[resource] = self._group.create_task(coroutine, name=f"{task_kind.value} {tag}")

    async def _run_task(
        self, tag: Tag, task_kind: TaskKind, kit: Kit[Any], predecessors: set[asyncio.Task[None]]
    ) -> None:
        """Wait for the `predecessors` to exit, then run a kit's background method, retrying with backoff."""
        if predecessors:
            await asyncio.wait(predecessors)
        method = {
            TaskKind.ATTEND: kit.attend,
            TaskKind.STAND_BY: kit.stand_by,
            TaskKind.WITHDRAW: kit.withdraw,
        }[task_kind]
        # A takeover needs the preparations of a standby, and the replication of the owner.
        is_for_takeover = task_kind is TaskKind.STAND_BY or (task_kind is TaskKind.ATTEND and kit.replicated)
        for failures in range(1 << 62):
            try:
                await method()
            except (Exception, SystemExit) as error:  # noqa: BLE001 (a kit must not end the agent)
                reason, output = separate_error(kit, error)
                _log.warning(
                    "%s: the background task %s failed and will be retried: %s",
                    tag,
                    task_kind.value,
                    mark_output(reason, output),
                )
                delay_s = RETRY_BACKOFF_S[min(failures, len(RETRY_BACKOFF_S) - 1)]
                self._conditions.note_task_failure(
                    f"{tag}/task",
                    attach_output(
                        message("kit-task-failed", tag=tag, task=task_kind.value, why=reason), output
                    ),
                    needed_as=f"{tag}/{task_kind.value}" if is_for_takeover else "",
                    tag=tag,
                    severity=Severity.WARNING,
                    announce=failures == 0,
                    lifetime_s=delay_s + STABLE_S,
                )
                await asyncio.sleep(delay_s)
            else:
                self._conditions.clear(Kind.DUTY_BROKE, f"{tag}/task")
                if task_kind is TaskKind.WITHDRAW:
                    self._records.discard(tag, kit)
                return


def _has_background_tasks(kit: Kit[Any]) -> bool:
    kind = type(kit)
    return (kind.attend, kind.stand_by, kind.withdraw) != (Kit.attend, Kit.stand_by, Kit.withdraw)


def _desired_task(
    machine: HierarchyMachine, record: ResourceRecord, monitor: HealthMonitor | None, *, replicates: bool
) -> TaskKind:
    monitor = monitor if machine.state.goal is Goal.UP else None
    if record.running is not None and record.running.action not in _PASSIVE_ACTIONS:
        return TaskKind.ATTEND if monitor is not None and monitor.is_awaited else TaskKind.NONE
    if record.activity is Activity.ACTIVE:
        return TaskKind.ATTEND
    if record.activity is Activity.INACTIVE:
        return TaskKind.STAND_BY if machine.state.goal is Goal.DOWN else TaskKind.WAIT
    if replicates and machine.state.goal is Goal.DOWN:
        return TaskKind.ATTEND
    return TaskKind.ATTEND if monitor is not None and monitor.runs_unhealthy else TaskKind.NONE
