"""`kage start --all` and `kage stop --all`: start or stop all hierarchies and pools.

Invariants:
- Nothing stops before its dependents have stopped, and nothing starts before its dependencies are in service.
- A hierarchy or pool that an operator stopped individually stays stopped.
- After an interruption no further operation is started, and running the same command again resumes the work.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable
from dataclasses import dataclass, replace

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, HierarchyView, MoveReport
from agent.cli import exits
from agent.cli.common.goals import (
    in_service_on,
    out_of_service,
)
from agent.cli.common.polling import NO_RESPONSE, Observation, Waiter, WaitTimer
from agent.cli.ui.status import is_making_progress
from agent.cli.ui.terminal import print_error, print_json, print_line
from agent.pools.reports import PoolShown
from agent.pools.start_order import Together

StatusView = HierarchyView | PoolShown


@dataclass
class _Operation:
    """The progress of starting or stopping one hierarchy or pool."""

    item: Together
    waits_for: frozenset[str]
    timer: WaitTimer | None = None  # None until the operation has started.
    is_done: bool = False
    failure: str = ""  # Why the target state will not be reached; empty if it still can be.
    is_held: bool = False  # True if it is left stopped because an operator stopped it individually.

    @property
    def is_pending(self) -> bool:
        return not (self.is_done or self.failure)


class _Sequencer:
    """Starts (`up` is true) or stops all hierarchies and pools in dependency order."""

    def __init__(self, options: Namespace, *, up: bool) -> None:
        self._client = AgentClient(options.socket)
        self._timeout_s = None if options.timeout is None else options.timeout / 1_000
        self._up, self._quiet = up, options.json
        self._timed_out = False
        self._operations = {
            item.name: _Operation(item, frozenset(item.starts_after if up else item.stops_after))
            for item in self._client.together()
        }

    def run(self) -> int:
        """Poll and advance all operations until each has finished or failed, and return the exit code."""
        # Each operation has its own timeout. This one applies to an agent that does not respond.
        waiter = Waiter(idle_s=self._timeout_s or None, interrupt_hint="")
        try:
            result, _ = waiter.until(self._fetch_views, self._advance_all)
        except NO_RESPONSE:
            self._report_unfinished("the agent is not responding")
            raise
        except KeyboardInterrupt:
            self._report_unfinished("interrupted")
            raise
        return self._report_result(round(result.took_s * 1_000))

    def _advance_all(self, views: dict[str, StatusView]) -> Observation:
        operations = self._operations.values()
        for operation in operations:
            if operation.is_pending:
                self._advance(operation, views.get(operation.item.name))
        return Observation(reached=not any(operation.is_pending for operation in operations), active=True)

    def _fetch_views(self) -> dict[str, StatusView]:
        views: list[StatusView] = [*self._client.status().hierarchies, *self._client.run_pools()]
        return {view.name: view for view in views}

    def _advance(self, operation: _Operation, view: StatusView | None) -> None:
        if view is None:
            operation.is_done = True  # It was removed from the configuration.
        elif operation.timer is not None:
            self._check_progress(operation, view, operation.timer)
        elif failed := [other for other in operation.waits_for if self._operations[other].failure]:
            self._fail(
                operation, f"skipped, because the operation did not succeed for {', '.join(sorted(failed))}"
            )
        elif all(self._operations[other].is_done for other in operation.waits_for):
            self._start_operation(operation, view)

    def _start_operation(self, operation: _Operation, view: StatusView) -> None:
        """Send the start or stop command for a hierarchy or pool, unless that state was already requested."""
        name, is_stopped = operation.item.name, _is_stopped(view)
        if self._up and is_stopped and not operation.item.stopped_with_all:
            command = (
                f"kage pool start {name}" if operation.item.is_pool else f"kage start {name} --hierarchy"
            )
            operation.failure, operation.is_held = (
                "an operator stopped the service individually, not with --all",
                True,
            )
            self._print(
                f"{name} stays out of service because {operation.failure}. To start it, run: {command}"
            )
            return
        if is_stopped is not self._up:
            operation.is_done = self._evaluate(view).reached
            if operation.is_done:
                return
        else:
            response = self._send_command(operation.item)
            if not response.accepted:
                self._fail(operation, response.text)
                return
        operation.timer = WaitTimer(self._timeout_s)
        waiting = sorted(other.item.name for other in self._operations.values() if name in other.waits_for)
        suffix = f" (before {', '.join(waiting)})" if waiting else ""
        self._print(f"{'Starting' if self._up else 'Stopping'} {name}{suffix}.")

    def _send_command(self, item: Together) -> AnswerReport:
        if item.is_pool:
            command = "start" if self._up else "stop"
            return self._client.order_pool(item.name, command, with_all=not self._up)
        if self._up:
            return self._client.bring_in_service(item.name)
        return self._client.take_out_of_service(item.name, with_all=True)

    def _check_progress(self, operation: _Operation, view: StatusView, timer: WaitTimer) -> None:
        is_active = _is_changing(view) if isinstance(view, PoolShown) else is_making_progress(view)
        if (result := timer.conclude(replace(self._evaluate(view), active=is_active))) is None:
            return
        if result.reached:
            operation.is_done = True
            self._print(
                f"{view.name} is {'in' if self._up else 'out of'} service (took {result.took_s:.1f} s)"
            )
        else:
            self._timed_out |= result.timed_out
            self._fail(operation, result.text)

    def _evaluate(self, view: StatusView) -> Observation:
        if isinstance(view, PoolShown):
            return _pool_up(view) if self._up else _pool_down(view)
        return in_service_on(None)(view) if self._up else out_of_service(view)

    def _fail(self, operation: _Operation, reason: str) -> None:
        operation.failure = reason
        if not self._quiet:
            print_error(f"{operation.item.name}: {reason}")

    def _print(self, text: str) -> None:
        if not self._quiet:
            print_line(text)

    def _report_unfinished(self, reason: str) -> None:
        """Print which operations are still running and which were not started, and how to resume."""
        running = [op.item.name for op in self._operations.values() if op.is_pending and op.timer is not None]
        pending = [op.item.name for op in self._operations.values() if not op.is_done and op.timer is None]
        details = [
            *([f"still in progress on the cluster: {', '.join(running)}"] if running else []),
            *([f"not yet processed: {', '.join(pending)}"] if pending else []),
        ]
        print_error(f"{reason}: {'; '.join(details)}", f"to resume, run: {self._command(up=self._up)}")

    def _report_result(self, took_ms: int) -> int:
        state = "in service" if self._up else "out of service"
        operations = self._operations.values()
        failed = {op.item.name: op.failure for op in operations if op.failure and not op.is_held}
        subject = "Everything else" if any(op.is_held for op in operations) else "Everything"
        text = f"still not {state}: {', '.join(failed)}" if failed else f"{subject} is {state}."
        if self._quiet:
            reasons = "; ".join(f"{name}: {reason}" for name, reason in failed.items())
            print_json(MoveReport(accepted=True, reached=not failed, text=reasons or text, took_ms=took_ms))
        elif failed:
            print_error(text, "`kage status` and `kage pools` show the current state")
        else:
            print_line(
                text
                if self._up
                else f"{text} To start the stopped services again, run: {self._command(up=True)}"
            )
        return exits.OK if not failed else exits.TIMED_OUT if self._timed_out else exits.REFUSED

    def _command(self, *, up: bool) -> str:
        return f"kage {'start' if up else 'stop'} --all"


def start(options: Namespace) -> int:
    """Run `kage start --all`: start everything that `kage stop --all` stopped."""
    return _Sequencer(options, up=True).run()


def stop(options: Namespace) -> int:
    """Run `kage stop --all`: stop every hierarchy and pool that is in service."""
    return _Sequencer(options, up=False).run()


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
