"""Counts what this node reaches of each hierarchy's targets, by what its kits say; see
`agent.core.policy.reachability`.

Keeps: the core is told when the number changes, and that nobody can tell where a kit fails or takes too long.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from agent.core.context import NodeContext
from agent.core.events import ReachFound
from agent.core.ids import Tag
from agent.core.messages import Reach
from agent.core.model import Hierarchy
from agent.system.clock import boottime_ms
from recovery_kits.contract import Kit, KitError

EVERY_S = 1.0
WITHIN_S = 3.0

_log = logging.getLogger(__name__)


class ReachabilityMonitor:
    """Of one agent."""

    def __init__(self, group: asyncio.TaskGroup, feed: Callable[[ReachFound], None]) -> None:
        self._feed = feed
        self._kits: Mapping[Tag, Kit[Any]] = {}
        self._parts: NodeContext | None = None
        self._troubles = dict[Tag, str]()  # why kits can't tell
        self._task = group.create_task(self._run(), name="reach")

    def use(self, kits: Mapping[Tag, Kit[Any]]) -> None:
        """From now on these kits."""
        self._kits = {tag: kit for tag, kit in kits.items() if type(kit).reach is not Kit.reach}

    def see(self, parts: NodeContext) -> None:
        """The core has taken a step."""
        self._parts = parts

    def abandon(self) -> None:
        """The agent ends."""
        self._task.cancel()

    async def _run(self) -> None:
        while True:
            if (parts := self._parts) is not None:
                concerned = [each for each in parts.state.cluster.hierarchies if self._concerns(parts, each)]
                await asyncio.gather(*(self._count(parts, each) for each in concerned))
            await asyncio.sleep(EVERY_S)

    def _concerns(self, parts: NodeContext, spec: Hierarchy) -> bool:
        """Can a kit tell anything, or was something told that nobody says any more?"""
        known = parts.machines[spec.name].life.reach
        return known is not None or any(each.tag in self._kits for each in spec.resources)

    async def _count(self, parts: NodeContext, spec: Hierarchy) -> None:
        kits = [self._kits[each.tag] for each in spec.resources if each.tag in self._kits]
        reach = _sum(await asyncio.gather(*map(self._ask, kits)))
        machine = parts.machines.get(spec.name)  # a reload may have taken it away
        if machine is not None and machine.life.reach != reach:
            self._feed(ReachFound(boottime_ms(), spec.name, reach))

    async def _ask(self, kit: Kit[Any]) -> Mapping[str, bool] | None:
        """None: it can't tell."""
        tag = Tag(kit.tools.tag)
        try:
            async with asyncio.timeout(WITHIN_S):
                told = await kit.reach()
        except KitError as error:
            why = error.reason
        except TimeoutError:
            why = f"no answer within {WITHIN_S:g} s"
        except Exception as error:  # noqa: BLE001 (a kit's bug must not take the agent down)
            why = f"{type(error).__name__}: {error}"
        else:
            self._troubles.pop(tag, None)
            return {f"{tag} {name}": reached for name, reached in told.items()}
        if why != self._troubles.get(tag):
            _log.warning("%s: it is unknown what it reaches: %s", tag, why)
            self._troubles[tag] = why
        return None


def _sum(told: Iterable[Mapping[str, bool] | None]) -> Reach | None:
    targets = dict[str, bool]()
    for each in told:
        if each is None:
            return None
        targets |= each
    if not targets:
        return None
    mark = zlib.crc32("\n".join(sorted(targets)).encode())
    return Reach(reached=sum(targets.values()), asked=len(targets), mark=f"{mark:08x}")
