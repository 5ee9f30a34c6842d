"""What kits do between actions: attend what is in service here, stand by where it certainly isn't.

Keeps: at most one duty for a resource, and none while an action changes it; a duty that breaks is begun again
after a pause, is told once, and takes nothing down; only what is certainly out of service here is withdrawn.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any

from agent.core.context import NodeContext
from agent.core.enums import Action
from agent.core.ids import Tag
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Activity, Goal, ResourceLife
from agent.executor.standby_records import StandbyRecords
from recovery_kits.contract import Kit, KitError

PAUSES_S = (1.0, 2.0, 5.0, 10.0, 30.0)  # after each break in a row; the last one then stays
END_WITHIN_S = 10.0  # a duty that was cancelled; then the action goes on without its end

_journal = logging.getLogger(__name__)
_LOOKS = frozenset({Action.CHECK, Action.REASSERT})  # actions that don't change whether it runs here
_Resource = tuple[Tag, str]  # with its kit's kind: under the same name another kit is another resource


class Duty(Enum):
    """What a resource's kit is doing between actions."""

    NONE = "none"
    WAIT = "wait"  # nothing either: it is out of service in a hierarchy that is to run here
    ATTEND = "attend"
    STAND_BY = "stand-by"
    WITHDRAW = "withdraw"  # it is gone from this node's configuration


_OUT_OF_SERVICE = frozenset({Duty.WAIT, Duty.STAND_BY})


class BackgroundTasks:
    """One task for each resource whose kit has such duties."""

    def __init__(
        self, group: asyncio.TaskGroup, broken: Callable[[Tag, str], None], records: StandbyRecords
    ) -> None:
        self._group, self._broken, self._records = group, broken, records
        self._kits: dict[Tag, Kit[Any]] = {}
        self._now: dict[_Resource, tuple[Duty, Kit[Any]]] = {}
        self._tasks: dict[_Resource, asyncio.Task[None]] = {}
        self._ending: dict[Tag, set[asyncio.Task[None]]] = {}  # cancelled, and not gone yet

    def use(self, kits: Mapping[Tag, Kit[Any]]) -> None:
        """From now on these kits; those in progress end with the next `see`."""
        self._kits = {tag: kit for tag, kit in kits.items() if _has_duties(kit)}

    def withdraw_removed(self, kits: Mapping[Tag, Kit[Any]]) -> None:
        """Have the next `see` withdraw resources that stood by in the previous run and are not configured."""
        self._now |= {(tag, kit.kind): (Duty.STAND_BY, kit) for tag, kit in kits.items()}

    def see(self, parts: NodeContext) -> None:
        """The core has taken a step: begin and end what follows from it."""
        if not self._kits and not self._now:
            return
        wanted = {
            (tag, kit.kind): (_duty(machine, life), kit)
            for machine in parts.machines.values()
            for tag, life in machine.life.resources.items()
            if (kit := self._kits.get(tag)) is not None
        }
        for each in self._now | wanted:
            if (now := wanted.get(each)) != self._now.get(each):
                self._change(each, now)

    async def suspended(self, tag: Tag) -> None:
        """Return when nothing of the duty is left that `see` has ended because an action begins."""
        if ending := self._ending.get(tag):
            await asyncio.wait(set(ending), timeout=END_WITHIN_S)

    def abandon(self) -> None:
        """The agent ends: what was begun is left as it is."""
        for task in self._tasks.values():
            task.cancel()

    def _change(self, resource: _Resource, now: tuple[Duty, Kit[Any]] | None) -> None:
        tag, _ = resource
        ending = self._ending.setdefault(tag, set())
        if (before := self._tasks.pop(resource, None)) is not None and before.cancel():
            ending.add(before)
            before.add_done_callback(ending.discard)
        is_first = resource not in self._now
        if now is None:
            last, kit = self._now.pop(resource)
            duty = Duty.WITHDRAW if last in _OUT_OF_SERVICE else Duty.NONE
        else:
            duty, kit = self._now[resource] = now
        if duty in _OUT_OF_SERVICE:
            self._records.add(tag, kit)
        elif duty is Duty.ATTEND or (duty is Duty.NONE and not is_first):
            # The previous run's record stays valid until the first check has a result.
            self._records.discard(tag, kit)
        if duty not in {Duty.NONE, Duty.WAIT}:
            follow = self._follow(tag, duty, kit, set(ending))
            self._tasks[resource] = self._group.create_task(follow, name=f"{duty.value} {tag}")

    async def _follow(self, tag: Tag, duty: Duty, kit: Kit[Any], before: set[asyncio.Task[None]]) -> None:
        if before:
            await asyncio.wait(before)
        do = {Duty.ATTEND: kit.attend, Duty.STAND_BY: kit.stand_by, Duty.WITHDRAW: kit.withdraw}[duty]
        for breaks in range(1 << 62):
            try:
                await do()
            except Exception as error:  # noqa: BLE001 (a kit's bug must not take the agent down)
                why = error.reason if isinstance(error, KitError) else f"{type(error).__name__}: {error}"
                _journal.warning("%s: %s: %s", tag, duty.value, why)
                if breaks == 0:
                    self._broken(tag, f"{duty.value}: {why}")
                await asyncio.sleep(PAUSES_S[min(breaks, len(PAUSES_S) - 1)])
            else:
                if duty is Duty.WITHDRAW:
                    self._records.discard(tag, kit)
                return


def _has_duties(kit: Kit[Any]) -> bool:
    kind = type(kit)
    return (kind.attend, kind.stand_by, kind.withdraw) != (Kit.attend, Kit.stand_by, Kit.withdraw)


def _duty(machine: HierarchyMachine, life: ResourceLife) -> Duty:
    if life.running is not None and life.running.action not in _LOOKS:
        return Duty.NONE
    if life.activity is Activity.ACTIVE:
        return Duty.ATTEND
    if life.activity is Activity.INACTIVE:
        return Duty.STAND_BY if machine.life.goal is Goal.DOWN else Duty.WAIT
    return Duty.NONE
