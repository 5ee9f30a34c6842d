"""Decides, without I/O, the steps that start or stop all hierarchies and pools in dependency order.

Invariants:
- Nothing stops before its dependents have stopped, and nothing starts before its dependencies are in service.
- A hierarchy or pool that an operator stopped individually stays stopped.
- A cancelled sequence sends no further command, and a new sequence resumes the work of an unfinished one.
"""

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from agent.api.reports import AnswerReport, HierarchyView
from agent.api.reports.commands import SequenceReport
from agent.api.reports.pools import PoolShown
from agent.health.goals import (
    BLOCKED_GRACE_S,
    IDLE_TIMEOUT_S,
    Observation,
    in_service_on,
    is_making_progress,
    out_of_service,
)
from agent.plan.pools.start_order import Together

StatusView = HierarchyView | PoolShown


@dataclass
class _Operation:
    """The progress of starting or stopping one hierarchy or pool. The times are monotonic."""

    waits_for: frozenset[str]
    started_at: float | None = None
    active_at: float = 0.0
    unblocked_at: float = 0.0
    is_sent: bool = False
    is_done: bool = False
    failure: str = ""  # Why the target state will not be reached; empty if it still can be.
    is_held: bool = False  # True if it is left stopped because an operator stopped it individually.

    @property
    def is_pending(self) -> bool:
        return not (self.is_done or self.failure)


class Sequence:
    """One start (`up` is true) or stop of everything. `timeout_ms` applies to each hierarchy or pool."""

    def __init__(
        self, order: Iterable[Together], *, up: bool, timeout_ms: int | None, name: str = ""
    ) -> None:
        self.up, self.name, self._timeout_ms = up, name, timeout_ms
        self._timed_out, self._log = False, list[tuple[bool, str]]()
        self._stopped, self._resumable = set[str](), set[str]()
        self._operations = {
            item.name: _Operation(frozenset(item.starts_after if up else item.stops_after)) for item in order
        }

    @property
    def is_finished(self) -> bool:
        """Return whether every operation has succeeded or failed."""
        return not any(operation.is_pending for operation in self._operations.values())

    def needs_order(self, views: Iterable[StatusView]) -> bool:
        """Return whether `advance` needs a newer order, which says how each stopped service was stopped."""
        return self.up and any(_is_stopped(view) and view.name not in self._stopped for view in views)

    def advance(self, views: Iterable[StatusView], order: Iterable[Together] | None) -> Iterator[StatusView]:
        """Yield the services to start or stop now. The caller passes each response to `record`."""
        by_name = {view.name: view for view in views}
        self._stopped = {name for name, view in by_name.items() if _is_stopped(view)}
        if order is not None:
            self._resumable = {item.name for item in order if item.stopped_with_all}
        for name, operation in self._operations.items():
            if not operation.is_pending:
                continue
            if (view := by_name.get(name)) is None:
                operation.is_done = True  # It was removed from the configuration.
            elif failed := sorted(other for other in operation.waits_for if self._operations[other].failure):
                self._fail(name, f"skipped, because the operation did not succeed for {', '.join(failed)}")
            elif not all(self._operations[other].is_done for other in operation.waits_for):
                continue
            # A start also has to reverse a stop that was still in progress at the first poll.
            elif (
                operation.is_sent
                or _is_stopped(view) is not self.up
                or (operation.started_at and not self.up)
            ):
                self._check_progress(operation, view)
            elif self.up and name not in self._resumable:
                self._leave_stopped(operation, view)
            else:
                operation.is_sent = True
                yield view

    def record(self, name: str, response: AnswerReport) -> None:
        """Record the response to the command that `advance` has asked for."""
        if response.accepted:
            self._begin(name)
        else:
            self._fail(name, response.text)

    def cancel(self, reason: str) -> None:
        """Fail all unfinished operations. The cluster completes the commands that it has accepted."""
        for name, operation in self._operations.items():
            if operation.is_pending:
                self._fail(name, reason)

    def report(self) -> SequenceReport:
        """Return the progress so far."""
        operations = self._operations.items()
        return SequenceReport(
            id=self.name,
            finished=self.is_finished,
            log=list(self._log),
            running=[name for name, op in operations if op.is_pending and op.started_at is not None],
            waiting=[name for name, op in operations if not op.is_done and op.started_at is None],
            held=[name for name, op in operations if op.is_held],
            failed={name: op.failure for name, op in operations if op.failure and not op.is_held},
            timed_out=self._timed_out,
        )

    def _leave_stopped(self, operation: _Operation, view: StatusView) -> None:
        name = view.name
        command = (
            f"kage pool start {name}" if isinstance(view, PoolShown) else f"kage start {name} --hierarchy"
        )
        operation.is_held = True
        operation.failure = "an operator stopped the service individually, not with --all"
        text = f"{name} stays out of service because {operation.failure}. To start it, run: {command}"
        self._log.append((False, text))

    def _begin(self, name: str) -> None:
        operation = self._operations[name]
        if operation.started_at is None:
            waiting = sorted(other for other, op in self._operations.items() if name in op.waits_for)
            suffix = f" (before {', '.join(waiting)})" if waiting else ""
            self._log.append((False, f"{'Starting' if self.up else 'Stopping'} {name}{suffix}."))
        operation.started_at = operation.active_at = operation.unblocked_at = time.monotonic()

    def _check_progress(self, operation: _Operation, view: StatusView) -> None:
        if isinstance(view, PoolShown):
            seen, is_active = _pool_up(view) if self.up else _pool_down(view), _is_changing(view)
        else:
            seen, is_active = (
                (in_service_on(None) if self.up else out_of_service)(view),
                is_making_progress(view),
            )
        name, now, operation.is_done = view.name, time.monotonic(), seen.reached
        if operation.started_at is None:
            if not seen.reached:
                self._begin(name)
            return
        operation.active_at = now if is_active else operation.active_at
        operation.unblocked_at = operation.unblocked_at if seen.blocker else now
        took_s, is_idle = now - operation.started_at, now - operation.active_at >= IDLE_TIMEOUT_S
        if seen.reached:
            self._log.append(
                (False, f"{name} is {'in' if self.up else 'out of'} service (took {took_s:.1f} s)")
            )
        elif now - operation.unblocked_at >= BLOCKED_GRACE_S:
            self._fail(name, seen.blocker)
        elif is_idle if self._timeout_ms is None else took_s * 1_000 >= self._timeout_ms:
            self._timed_out = True
            self._fail(name, f"timed out; current state: {seen.text}" if seen.text else "timed out")

    def _fail(self, name: str, reason: str) -> None:
        self._operations[name].failure = reason
        self._log.append((True, f"{name}: {reason}"))


def _is_stopped(view: StatusView) -> bool:
    """Return whether an operator has ordered a hierarchy or pool to stay out of service."""
    return view.stopped if isinstance(view, PoolShown) else view.held


def _is_changing(pool: PoolShown) -> bool:
    """Return whether any instance of a pool is starting, stopping, or draining its clients before a stop."""
    return any(
        instance.state in {"starting", "stopping"} or (instance.state == "up" and not instance.belongs)
        for instance in pool.instances
    )


def _pool_up(pool: PoolShown) -> Observation:
    assigned = [instance for instance in pool.instances if instance.belongs]
    enough = len(assigned) >= pool.least or pool.mode != "automatic"
    return Observation(
        reached=enough and all(instance.state == "up" for instance in assigned),
        text=_describe_pending(pool, ("up",)),
    )


def _pool_down(pool: PoolShown) -> Observation:
    """Evaluate whether all instances of a pool are down.

    An instance on an unreachable node counts as down, because it is stopped when that node reconnects.
    """
    stopped_states = ("down", "lost")
    return Observation(
        reached=all(instance.state in stopped_states for instance in pool.instances),
        text=_describe_pending(pool, stopped_states),
    )


def _describe_pending(pool: PoolShown, target_states: Iterable[str]) -> str:
    """Describe the instances of a pool that are not in one of `target_states`."""
    instances = [instance for instance in pool.instances if instance.belongs or instance.state != "down"]
    return ", ".join(
        f"{instance.state} on {instance.node}{instance.why and f' ({instance.why})'}"
        for instance in instances
        if instance.state not in target_states
    )
