"""The facade through which the running agent uses its recovery kits."""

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
    """Runs the kits' actions, background tasks and control requests, and monitors their applications.

    The monitors detect killed application processes and poll the reachability of the kits' network targets.
    """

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
        """Use `kits` for new work. Actions and control requests in progress keep their old kits."""
        self._kits = kits
        for component in (self.actions, self.duties, self.controls, self._reaching):
            component.use(kits)

    def see(self, parts: NodeContext) -> None:
        """Update the background tasks and the reachability monitor after a step of the core."""
        self.duties.see(parts)
        self._reaching.see(parts)

    def abandon(self) -> None:
        """Cancel all kit tasks because the agent is exiting. Resources stay in their current state."""
        for component in (self.actions, self.duties, self.controls, self._reaching):
            component.abandon()

    def close(self) -> None:
        """Stop monitoring application processes."""
        self._deaths.close()
