"""Runs kits' actions as tasks, each with an owner, a time limit and one end.

Keeps:
- for every `StartAction` exactly one `ActionFinished` follows, however the kit behaves;
- nothing of an ended action goes on running, as far as the kernel lets a process be killed;
- progress that a kit reports renews an action's limit, and never beyond its `most_ms`;
- however many actions begin or end at once, the event loop serves heartbeats between any two.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from agent.core.effects import StartAction
from agent.core.enums import Action, Fault, Health, Outcome
from agent.core.events import ActionFinished
from agent.core.ids import ActionId, Instant, Tag
from agent.executor.fault_injection import FaultInjector
from recovery_kits.contract import Check, Kit, KitError, Unanswered, WorksInPart
from recovery_kits.linux.exhaustion import is_shortage

GIVE_UP_S = 10.0  # for a kit to end after it was cancelled: kill grace included
MANY_ENDS = 8  # where so many more wait to be told, the core decides after them
MOST_DETAIL, MOST_HEAD = 2_000, 200  # characters, and how many of them of the beginning

# Where what can't be known moves nothing: of a remove nothing else would follow.
MAY_BE_UNKNOWN = frozenset({Action.CHECK, Action.RESTORE, Action.RECOVER, Action.REASSERT})

_journal = logging.getLogger(__name__)
_OF_HEALTH = {Health.OK: Outcome.OK, Health.FAILED: Outcome.FAILED, Health.UNKNOWN: Outcome.UNKNOWN}


def _future() -> asyncio.Future[None]:
    return asyncio.get_running_loop().create_future()


@dataclass
class _Doing:
    """An action in progress, by the event loop's clock."""

    order: StartAction
    cancelled: asyncio.Future[None] = field(default_factory=_future)  # done: it shall end early
    began_s: float = 0.0
    until_s: float = math.inf  # then its time is over
    progress: str = ""  # what its kit said last

    def begin(self, now_s: float) -> None:
        """Its time begins."""
        self.began_s, self.until_s = now_s, now_s + self.order.limit_ms / 1_000

    def progressed(self, text: str, now_s: float) -> None:
        """Its limit counts from now."""
        self.progress = text
        most_s = self.began_s + self.order.most_ms / 1_000
        self.until_s = max(self.until_s, min(now_s + self.order.limit_ms / 1_000, most_s))

    def out_of_time(self) -> str:
        """Why it was ended."""
        ended = f"not done within {round(self.until_s - self.began_s, 2):g} s; ended"
        return f"{ended}; its last progress: {self.progress}" if self.progress else ended


async def _at_once(_tag: Tag) -> None:
    """Where kits have no duties."""


def _ended(_tag: Tag) -> None:
    """Where nobody follows applications."""


class Actions:
    """The actions in progress on this node."""

    def __init__(
        self,
        group: asyncio.TaskGroup,
        clock_ms: Callable[[], Instant],
        finished: Callable[[ActionFinished], None],
        *,
        idle: Callable[[Tag], Awaitable[None]] = _at_once,
        ended: Callable[[Tag], None] = _ended,
        pretences: FaultInjector | None = None,
    ) -> None:
        self._group, self._clock_ms, self._finished = group, clock_ms, finished
        self._idle = idle  # returns when nothing else is done for a resource
        self._ended = ended  # is told of each action that has been performed
        self._pretences = pretences or FaultInjector()
        self._kits: Mapping[Tag, Kit[Any]] = {}
        self._in_progress: dict[ActionId, _Doing] = {}
        self._latest: dict[Tag, _Doing] = {}  # of these, the one begun last for each resource
        self._followers: set[asyncio.Task[None]] = set()
        self._turn = asyncio.Lock()
        self._ended_untold = 0  # actions that wait for their turn to tell their end
        self.checked_ms: dict[Tag, int] = {}  # how long the last check of each took

    def use(self, kits: Mapping[Tag, Kit[Any]]) -> None:
        """From now on start actions with these kits; those in progress go on with theirs."""
        self._kits = kits

    def start(self, order: StartAction) -> None:
        """Begin it; its end is told to `finished`."""
        self._in_progress[order.id] = self._latest[order.tag] = doing = _Doing(order)
        name = f"{order.action.value} {order.tag}"
        task = self._group.create_task(self._follow(doing), name=name)
        self._followers.add(task)
        task.add_done_callback(self._followers.discard)

    def cancel(self, action: ActionId) -> None:
        """End it early; one that has ended stays as it ended."""
        doing = self._in_progress.get(action)
        if doing is not None and not doing.cancelled.done():
            doing.cancelled.set_result(None)

    def progressed(self, tag: Tag, text: str) -> None:
        """Its kit says that the action in progress for a resource goes on well."""
        if (doing := self._latest.get(tag)) is not None:
            doing.progressed(text, asyncio.get_running_loop().time())

    def progress_of(self, tag: Tag) -> str:
        """What the kit said last of the action in progress; "" if nothing."""
        return self._latest[tag].progress if tag in self._latest else ""

    async def idle(self) -> None:
        """Return when no action is in progress."""
        while self._followers:
            await asyncio.wait(self._followers)

    def abandon(self) -> None:
        """The agent ends: wait for nothing any more."""
        for follower in self._followers:
            follower.cancel()

    async def _take_turn(self) -> None:
        async with self._turn:
            await asyncio.sleep(0)

    async def _follow(self, doing: _Doing) -> None:
        order, cancelled = doing.order, doing.cancelled
        await self._take_turn()
        kit = self._kits.get(order.tag)
        if kit is None:
            self._tell(order, Outcome.FAILED, "this node has no parameters for it")
            return
        if cancelled.done():
            self._tell(order, Outcome.CANCELLED, "")
            return
        if why := self._pretences.why_failed(order, self._clock_ms()):
            self._tell(order, Outcome.FAILED, why)
            return
        await self._idle(order.tag)
        task = asyncio.create_task(_perform(kit, order.action), name=f"kit of {order.tag}")
        try:
            await _until_over(doing, task, cancelled)
            in_time = task.done() or cancelled.done()
            took_ms = round((asyncio.get_running_loop().time() - doing.began_s) * 1_000)
            if not task.done():
                task.cancel()
                await asyncio.wait([task], timeout=GIVE_UP_S)
        finally:
            task.cancel()  # when the agent itself ends in the middle
        self._ended_untold += 1
        await self._take_turn()
        self._ended_untold -= 1
        self._ended(order.tag)
        if not task.done():
            self._tell(
                order,
                Outcome.TIMED_OUT,
                "it can't be ended; a process that it started may hang in the kernel",
            )
        elif not in_time:
            self._tell(order, Outcome.TIMED_OUT, "; ".join([doing.out_of_time(), *_notes(task)]))
        else:
            if order.action is Action.CHECK:
                self.checked_ms[order.tag] = took_ms
            self._tell(order, *_ending(task, order, cancelled=cancelled.done()))

    def _tell(self, order: StartAction, outcome: Outcome, detail: str, fault: Fault = Fault.HERE) -> None:
        if self._in_progress.pop(order.id) is self._latest.get(order.tag):
            del self._latest[order.tag]
        more = self._ended_untold >= MANY_ENDS
        self._finished(ActionFinished(self._clock_ms(), order.id, outcome, _short(detail), fault, more))


async def _until_over(doing: _Doing, *ends: asyncio.Future[Any]) -> None:
    """Return when one of these has come, or the action's time is over, which may be renewed meanwhile."""
    clock = asyncio.get_running_loop().time
    doing.begin(clock())
    while (left_s := doing.until_s - clock()) > 0:
        done, _ = await asyncio.wait(ends, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        if done:
            return


def _notes(task: asyncio.Task[Check]) -> list[str]:
    """What was noted when the action was ended: the last words of the command that it waited for."""
    try:
        ended = task.exception()
    except asyncio.CancelledError as cancelled:
        ended = cancelled
    return [*getattr(ended, "__notes__", ())]


def _short(detail: str) -> str:
    """What failed stands at the beginning, why mostly at the end."""
    if len(detail) <= MOST_DETAIL:
        return detail
    return f"{detail[:MOST_HEAD]} … {detail[-(MOST_DETAIL - MOST_HEAD - 3) :]}"


async def _perform(kit: Kit[Any], action: Action) -> Check:
    try:
        return await _call(kit, action)
    except SystemExit as error:  # asyncio would end the agent for it
        raise RuntimeError(f"it called sys.exit({error.code!r})") from error


async def _call(kit: Kit[Any], action: Action) -> Check:
    match action:
        case Action.CHECK:
            check: object = await kit.quick_check()
            if not isinstance(check, Check):
                raise TypeError(f"quick_check returned {check!r}, not a Check")
            return check
        case Action.RESTORE:
            await kit.restore()
        case Action.REMOVE:
            await kit.remove()
        case Action.FORCE_REMOVE:
            await kit.force_remove()
        case Action.RECOVER:
            await kit.recover()
        case Action.REASSERT:
            await kit.reassert()
    return Check.ok()


def _ending(task: asyncio.Task[Check], order: StartAction, *, cancelled: bool) -> tuple[Outcome, str, Fault]:
    if task.cancelled():
        why = "" if cancelled else "the kit cancelled itself"
        return (Outcome.CANCELLED if cancelled else Outcome.FAILED), why, Fault.HERE
    match task.exception():
        case None:
            check = task.result()
            fault = Fault.EVERYWHERE if check.everywhere else Fault.IN_PART if check.say_again else Fault.HERE
            return _OF_HEALTH[check.health], str(check.why), fault
        case Unanswered() as error:
            return Outcome.UNKNOWN, str(error.reason), Fault.HERE
        case WorksInPart() as error:
            return Outcome.OK, str(error.reason), Fault.IN_PART
        case error if order.action in MAY_BE_UNKNOWN and is_shortage(error):
            return Outcome.UNKNOWN, f"this machine is out of a resource: {error}", Fault.HERE
        case KitError() as error:
            fault = Fault.MISSING if error.missing else Fault.EVERYWHERE if error.everywhere else Fault.HERE
            return Outcome.FAILED, str(error.reason), fault
        case error:  # a kit's bug must not take the agent down, nor be hidden
            _journal.error("%s: %s: the kit has a defect", order.tag, order.action.value, exc_info=error)
            return Outcome.FAILED, f"the kit has a defect: {type(error).__name__}: {error}", Fault.HERE
