"""All that is done with the kits while the agent runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from agent.core.context import NodeContext
from agent.core.events import Event, Suspected
from agent.core.ids import Tag
from agent.executor.actions import Actions
from agent.executor.background import BackgroundTasks
from agent.executor.controls import KitControls
from agent.executor.exit_monitor import ExitMonitor
from agent.executor.fault_injection import FaultInjector
from agent.executor.reachability import ReachabilityMonitor
from agent.executor.standby_records import StandbyRecords
from agent.system.clock import boottime_ms
from recovery_kits.contract import Kit


class KitExecutor:
    """Actions, duties between them, what operators and the core ask, and a watch over the applications."""

    def __init__(
        self,
        group: asyncio.TaskGroup,
        feed: Callable[[Event], None],
        duty_broke: Callable[[Tag, str], None],
        standbys: StandbyRecords,
        *,
        pretences: FaultInjector | None = None,
    ) -> None:
        self._kits: Mapping[Tag, Kit[Any]] = {}
        self._deaths = ExitMonitor(lambda: self._kits, lambda tag: feed(Suspected(boottime_ms(), tag)))
        self.duties = BackgroundTasks(group, duty_broke, standbys)
        self.actions = Actions(
            group,
            boottime_ms,
            feed,
            idle=self.duties.suspended,
            ended=self._deaths.look,
            pretences=pretences,
        )
        self.controls = KitControls(group, boottime_ms, feed)
        self._reaching = ReachabilityMonitor(group, feed)
        self._deaths.open()

    def use(self, kits: Mapping[Tag, Kit[Any]]) -> None:
        """From now on these; what is in progress goes on with those before."""
        self._kits = kits
        for each in (self.actions, self.duties, self.controls, self._reaching):
            each.use(kits)

    def see(self, parts: NodeContext) -> None:
        """The core has taken a step."""
        self.duties.see(parts)
        self._reaching.see(parts)

    def abandon(self) -> None:
        """The agent ends: what is in progress is left as it is."""
        for each in (self.actions, self.duties, self.controls, self._reaching):
            each.abandon()

    def close(self) -> None:
        """Watch applications no more."""
        self._deaths.close()
