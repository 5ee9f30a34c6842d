"""`kage in-service --all` and `kage out-of-service --all`: start or stop all hierarchies and pools.

Invariants:
- Nothing stops before its dependents have stopped, and nothing starts before its dependencies are in service.
- A hierarchy or pool that an operator stopped individually stays stopped.
- After an interruption no further operation is started, and running the same command again resumes the work.
"""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Iterable
from dataclasses import dataclass

from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from agent.api.reports import AnswerReport, HierarchyView, MoveReport
from agent.cli import exits
from agent.cli.common.polling import (
    HOPELESS_AFTER_S,
    POLL_S,
    Observation,
    in_service_on,
    is_over,
    out_of_service,
)
from agent.cli.ui.status import goes_on
from agent.cli.ui.terminal import complain, print_json, say
from agent.pools.reports import PoolShown
from agent.pools.start_order import Together

Seen = HierarchyView | PoolShown


@dataclass
class _Course:
    """The progress of starting or stopping one hierarchy or pool."""

    thing: Together
    waits_for: frozenset[str]
    since: float | None = None  # When the operation started (monotonic clock); None until then.
    busy_at: float = 0.0  # When an action was last seen running (monotonic clock).
    hopeless_since: float | None = None
    is_done: bool = False
    why_not: str = ""  # Why the target state will not be reached; empty if it still can be.
    is_kept: bool = False  # True if it is left stopped because an operator stopped it individually.

    @property
    def is_open(self) -> bool:
        return not (self.is_done or self.why_not)


class _Sequence:
    """Starts (`up` is true) or stops all hierarchies and pools in dependency order."""

    def __init__(self, options: Namespace, *, up: bool) -> None:
        self._client = AgentClient(options.socket)
        self._limit_s = None if options.timeout is None else options.timeout / 1_000
        self._up, self._quiet = up, options.json
        self._timed_out = False
        self._courses = {
            item.name: _Course(item, frozenset(item.starts_after if up else item.stops_after))
            for item in self._client.together()
        }

    def go(self) -> int:
        """Poll and advance all operations until each has finished or failed, and return the exit code."""
        started_at = last_response_at = time.monotonic()
        try:
            while any(operation.is_open for operation in self._courses.values()):
                try:
                    views = self._look()
                    last_response_at = time.monotonic()
                except Unreachable:  # The agent may be restarting.
                    if is_over(self._limit_s, last_response_at, last_response_at):
                        self._complain_of_rest("the agent is not responding")
                        raise
                    time.sleep(POLL_S)
                    continue
                for operation in self._courses.values():
                    if operation.is_open:
                        self._go_on(operation, views.get(operation.thing.name))
                time.sleep(POLL_S)
        except KeyboardInterrupt:
            self._complain_of_rest("interrupted")
            raise
        return self._end(round((time.monotonic() - started_at) * 1_000))

    def _look(self) -> dict[str, Seen]:
        views: list[Seen] = [*self._client.status().hierarchies, *self._client.run_pools()]
        return {view.name: view for view in views}

    def _go_on(self, course: _Course, seen: Seen | None) -> None:
        name = course.thing.name
        if seen is None:
            course.is_done = True  # It was removed from the configuration.
        elif course.since is not None:
            self._watch(course, seen, course.since)
        elif failed := [other for other in course.waits_for if self._courses[other].why_not]:
            self._give_up(course, f"skipped, because it must wait for {', '.join(sorted(failed))}")
        elif all(self._courses[other].is_done for other in course.waits_for):
            self._begin(course, seen)
        if course.is_done and course.since is not None:
            self._say(f"{name} is {'in' if self._up else 'out of'} service (took {_since(course.since)})")

    def _begin(self, course: _Course, seen: Seen) -> None:
        """Send the start or stop command for a hierarchy or pool, unless that state was already requested."""
        name, is_stopped = course.thing.name, _is_stopped(seen)
        if self._up and is_stopped and not course.thing.stopped_with_all:
            command = f"kage {'pool start' if course.thing.is_pool else 'in-service'} {name}"
            course.why_not, course.is_kept = "an operator stopped it individually", True
            self._say(f"{name} stays out of service because {course.why_not}. To start it, run: {command}")
            return
        if is_stopped is not self._up:
            course.is_done = self._judge(seen).reached
            if course.is_done:
                return
        else:
            response = self._ask(course.thing)
            if not response.accepted:
                self._give_up(course, response.text)
                return
        course.since = course.busy_at = time.monotonic()
        waiting = sorted(other.thing.name for other in self._courses.values() if name in other.waits_for)
        suffix = f" (before {', '.join(waiting)})" if waiting else ""
        self._say(f"{'Starting' if self._up else 'Stopping'} {name}{suffix}.")

    def _ask(self, thing: Together) -> AnswerReport:
        if thing.is_pool:
            command = "start" if self._up else "stop"
            return self._client.order_pool(thing.name, command, with_all=not self._up)
        if self._up:
            return self._client.bring_in_service(thing.name)
        return self._client.take_out_of_service(thing.name, with_all=True)

    def _watch(self, course: _Course, seen: Seen, since: float) -> None:
        observation, now = self._judge(seen), time.monotonic()
        if _is_changing(seen) if isinstance(seen, PoolShown) else goes_on(seen):
            course.busy_at = time.monotonic()
        course.hopeless_since = (course.hopeless_since or now) if observation.hopeless else None
        if observation.reached:
            course.is_done = True
        elif course.hopeless_since is not None and now - course.hopeless_since >= HOPELESS_AFTER_S:
            self._give_up(course, observation.hopeless)
        elif is_over(self._limit_s, since, course.busy_at):
            self._timed_out = True
            self._give_up(course, f"timed out{observation.text and '; current state: '}{observation.text}")

    def _judge(self, seen: Seen) -> Observation:
        if isinstance(seen, PoolShown):
            return _pool_up(seen) if self._up else _pool_down(seen)
        return in_service_on(None)(seen) if self._up else out_of_service(seen)

    def _give_up(self, course: _Course, why: str) -> None:
        course.why_not = why
        if not self._quiet:
            complain(f"{course.thing.name}: {why}")

    def _say(self, text: str) -> None:
        if not self._quiet:
            say(text)

    def _complain_of_rest(self, why: str) -> None:
        """Print which operations are still running and which were not started, and how to resume."""
        running = [op.thing.name for op in self._courses.values() if op.is_open and op.since is not None]
        pending = [op.thing.name for op in self._courses.values() if not op.is_done and op.since is None]
        details = [
            *([f"still in progress on the cluster: {', '.join(running)}"] if running else []),
            *([f"not yet processed: {', '.join(pending)}"] if pending else []),
        ]
        complain(f"{why}: {'; '.join(details)}", f"to resume, run: {self._command(up=self._up)}")

    def _end(self, took_ms: int) -> int:
        state = "in service" if self._up else "out of service"
        operations = self._courses.values()
        failed = {op.thing.name: op.why_not for op in operations if op.why_not and not op.is_kept}
        subject = "Everything else" if any(op.is_kept for op in operations) else "Everything"
        text = f"still not {state}: {', '.join(failed)}" if failed else f"{subject} is {state}."
        if self._quiet:
            reasons = "; ".join(f"{name}: {reason}" for name, reason in failed.items())
            print_json(MoveReport(accepted=True, reached=not failed, text=reasons or text, took_ms=took_ms))
        elif failed:
            complain(text, "`kage status` and `kage pools` show the current state")
        else:
            say(text if self._up else f"{text} To start it again, run: {self._command(up=True)}")
        return exits.OK if not failed else exits.TIMED_OUT if self._timed_out else exits.REFUSED

    def _command(self, *, up: bool) -> str:
        return f"kage {'in' if up else 'out-of'}-service --all"


def start(options: Namespace) -> int:
    """Run `kage in-service --all`: start everything that `kage out-of-service --all` stopped."""
    return _Sequence(options, up=True).go()


def stop(options: Namespace) -> int:
    """Run `kage out-of-service --all`: stop every hierarchy and pool that is in service."""
    return _Sequence(options, up=False).go()


def _is_stopped(seen: Seen) -> bool:
    """Return whether an operator has ordered a hierarchy or pool to stay out of service."""
    return seen.stopped if isinstance(seen, PoolShown) else seen.held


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
        reached=enough and all(instance.state == "up" for instance in assigned), text=_where(pool, ("up",))
    )


def _pool_down(pool: PoolShown) -> Observation:
    """Evaluate whether all instances of a pool are down.

    An instance on an unreachable node counts as down, because it is stopped when that node reconnects.
    """
    stopped_states = ("down", "lost")
    return Observation(
        reached=all(instance.state in stopped_states for instance in pool.instances),
        text=_where(pool, stopped_states),
    )


def _where(pool: PoolShown, wanted: Iterable[str]) -> str:
    """Describe the instances of a pool that are not in one of `target_states`."""
    instances = [instance for instance in pool.instances if instance.belongs or instance.state != "down"]
    return ", ".join(
        f"{instance.state} on {instance.node}{instance.why and f' ({instance.why})'}"
        for instance in instances
        if instance.state not in wanted
    )


def _since(since: float) -> str:
    return f"{time.monotonic() - since:.1f} s"
