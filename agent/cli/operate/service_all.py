"""`kage out-of-service --all` and `kage in-service --all`: everything, in the order of what waits for what.

Keeps: nothing stops before what needs it has stopped, and nothing starts before what it needs. What an
operator had stopped before stays so. Interrupted, it begins nothing more; the same
command goes on from there.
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
    """What has become of one hierarchy or pool."""

    thing: Together
    waits_for: frozenset[str]
    since: float | None = None  # when it was begun
    busy_at: float = 0.0  # when an action was seen last
    hopeless_since: float | None = None
    is_done: bool = False
    why_not: str = ""  # it won't be …
    is_kept: bool = False  # … as an operator had stopped it alone

    @property
    def is_open(self) -> bool:
        return not (self.is_done or self.why_not)


class _Sequence:
    """Through all of them, up or down."""

    def __init__(self, options: Namespace, *, up: bool) -> None:
        self._client = AgentClient(options.socket)
        self._limit_s = None if options.timeout is None else options.timeout / 1_000
        self._up, self._quiet = up, options.json
        self._timed_out = False
        self._courses = {
            each.name: _Course(each, frozenset(each.starts_after if up else each.stops_after))
            for each in self._client.together()
        }

    def go(self) -> int:
        """To the end; returns the exit code."""
        began = heard = time.monotonic()
        try:
            while any(each.is_open for each in self._courses.values()):
                try:
                    seen = self._look()
                    heard = time.monotonic()
                except Unreachable:  # its agent restarts, say
                    if is_over(self._limit_s, heard, heard):
                        self._complain_of_rest("no agent answers")
                        raise
                    time.sleep(POLL_S)
                    continue
                for each in self._courses.values():
                    if each.is_open:
                        self._go_on(each, seen.get(each.thing.name))
                time.sleep(POLL_S)
        except KeyboardInterrupt:
            self._complain_of_rest("interrupted")
            raise
        return self._end(round((time.monotonic() - began) * 1_000))

    def _look(self) -> dict[str, Seen]:
        seen: list[Seen] = [*self._client.status().hierarchies, *self._client.run_pools()]
        return {each.name: each for each in seen}

    def _go_on(self, course: _Course, seen: Seen | None) -> None:
        name = course.thing.name
        if seen is None:
            course.is_done = True  # it isn't configured any more
        elif course.since is not None:
            self._watch(course, seen, course.since)
        elif failed := [each for each in course.waits_for if self._courses[each].why_not]:
            self._give_up(course, f"it waits for {', '.join(sorted(failed))}")
        elif all(self._courses[each].is_done for each in course.waits_for):
            self._begin(course, seen)
        if course.is_done and course.since is not None:
            self._say(f"{name} is {'in' if self._up else 'out of'} service, after {_since(course.since)}")

    def _begin(self, course: _Course, seen: Seen) -> None:
        """Ask for it, unless it is so already, or on its way."""
        name, is_stopped = course.thing.name, _is_stopped(seen)
        if self._up and is_stopped and not course.thing.stopped_with_all:
            how = f"kage {'pool start' if course.thing.is_pool else 'in-service'} {name}"
            course.why_not, course.is_kept = "an operator stopped it alone", True
            self._say(f"{name} stays out of service, as {course.why_not}; to start it: {how}")
            return
        if is_stopped is not self._up:
            course.is_done = self._judge(seen).reached
            if course.is_done:
                return
        else:
            answer = self._ask(course.thing)
            if not answer.accepted:
                self._give_up(course, answer.text)
                return
        course.since = course.busy_at = time.monotonic()
        waiting = sorted(each.thing.name for each in self._courses.values() if name in each.waits_for)
        told = f"; {', '.join(waiting)} {'wait' if len(waiting) > 1 else 'waits'} for it" if waiting else ""
        self._say(f"{'starting' if self._up else 'stopping'} {name}{told}")

    def _ask(self, thing: Together) -> AnswerReport:
        if thing.is_pool:
            do = "start" if self._up else "stop"
            return self._client.order_pool(thing.name, do, with_all=not self._up)
        if self._up:
            return self._client.bring_in_service(thing.name)
        return self._client.take_out_of_service(thing.name, with_all=True)

    def _watch(self, course: _Course, seen: Seen, since: float) -> None:
        look, now = self._judge(seen), time.monotonic()
        if _is_changing(seen) if isinstance(seen, PoolShown) else goes_on(seen):
            course.busy_at = time.monotonic()
        course.hopeless_since = (course.hopeless_since or now) if look.hopeless else None
        if look.reached:
            course.is_done = True
        elif course.hopeless_since is not None and now - course.hopeless_since >= HOPELESS_AFTER_S:
            self._give_up(course, look.hopeless)
        elif is_over(self._limit_s, since, course.busy_at):
            self._timed_out = True
            self._give_up(course, f"not reached in time{look.text and ': '}{look.text}")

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
        """What is left to do."""
        begun = [
            each.thing.name for each in self._courses.values() if each.is_open and each.since is not None
        ]
        left = [each.thing.name for each in self._courses.values() if not each.is_done and each.since is None]
        told = [
            *([f"the agents continue with {', '.join(begun)}"] if begun else []),
            *([f"not begun: {', '.join(left)}"] if left else []),
        ]
        complain(f"{why}: {'; '.join(told)}", f"to continue: {self._command(up=self._up)}")

    def _end(self, took_ms: int) -> int:
        state = "in service" if self._up else "out of service"
        courses = self._courses.values()
        left = {each.thing.name: each.why_not for each in courses if each.why_not and not each.is_kept}
        what = "everything else" if any(each.is_kept for each in courses) else "everything"
        text = f"not {state}: {', '.join(left)}" if left else f"{what} is {state}"
        if self._quiet:
            reasons = "; ".join(f"{name}: {why}" for name, why in left.items())
            print_json(MoveReport(accepted=True, reached=not left, text=reasons or text, took_ms=took_ms))
        elif left:
            complain(text, "`kage status` and `kage pools` show the current state")
        else:
            say(text if self._up else f"{text}; to start it again: {self._command(up=True)}")
        return exits.OK if not left else exits.TIMED_OUT if self._timed_out else exits.REFUSED

    def _command(self, *, up: bool) -> str:
        return f"kage {'in' if up else 'out-of'}-service --all"


def start(options: Namespace) -> int:
    """What `stop` stopped."""
    return _Sequence(options, up=True).go()


def stop(options: Namespace) -> int:
    """All that is in service."""
    return _Sequence(options, up=False).go()


def _is_stopped(seen: Seen) -> bool:
    """By an operator's word?"""
    return seen.stopped if isinstance(seen, PoolShown) else seen.held


def _is_changing(pool: PoolShown) -> bool:
    """Does an instance start or stop, or have clients that it answers first?"""
    return any(
        each.state in {"starting", "stopping"} or (each.state == "up" and not each.belongs)
        for each in pool.instances
    )


def _pool_up(pool: PoolShown) -> Observation:
    belong = [each for each in pool.instances if each.belongs]
    enough = len(belong) >= pool.least or pool.mode != "automatic"
    return Observation(
        reached=enough and all(each.state == "up" for each in belong), text=_where(pool, ("up",))
    )


def _pool_down(pool: PoolShown) -> Observation:
    """An instance whose node isn't heard stops once it is."""
    gone = ("down", "lost")
    return Observation(reached=all(each.state in gone for each in pool.instances), text=_where(pool, gone))


def _where(pool: PoolShown, wanted: Iterable[str]) -> str:
    """How the other instances are."""
    others = [each for each in pool.instances if each.belongs or each.state != "down"]
    return ", ".join(
        f"{each.state} on {each.node}{each.why and f' ({each.why})'}"
        for each in others
        if each.state not in wanted
    )


def _since(since: float) -> str:
    return f"{time.monotonic() - since:.1f} s"
