"""What a kit says of its copies, told to the core; and the core's answer, waited for.

Keeps: `agree` returns only while the core says that it is agreed, after the kit's newest word was fed to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass

from agent.core.authority.contract import Standing
from agent.core.context import NodeContext
from agent.core.enums import Holds
from agent.core.events import CopyFound, ReplicasChanged
from agent.core.ids import HierarchyId, Instant, NodeId, Tag
from agent.core.messages import CopyReport
from agent.core.policy import in_sync_set
from recovery_kits.contract import NotAgreed

AGAIN_S = 0.5  # the core may have had no authority when it was told


class Agreements:
    """The core, as far as kits with replicated data ask it something."""

    def __init__(
        self, feed: Callable[[ReplicasChanged | CopyFound], None], clock_ms: Callable[[], Instant]
    ) -> None:
        self._feed, self._clock_ms = feed, clock_ms
        self._parts: NodeContext | None = None
        self._next_step: asyncio.Event | None = None  # while somebody waits for it

    def stepped(self, parts: NodeContext) -> None:
        """The core has taken a step: what waits looks again."""
        self._parts = parts
        if self._next_step is not None:
            self._next_step.set()
            self._next_step = None

    def of(self, hierarchy: HierarchyId, tag: Tag) -> ResourceReplicas:
        """One resource's copies, as its kit sees them (`recovery_kits.contract.Replicas`)."""
        return ResourceReplicas(self, hierarchy, tag)

    def in_sync(self, hierarchy: HierarchyId) -> tuple[NodeId, ...]:
        """The newest register's, as this node knows it."""
        known = self._parts is not None and hierarchy in self._parts.machines
        return self._parts.authority.register(hierarchy).in_sync if self._parts and known else ()

    def found(self, hierarchy: HierarchyId, copy: CopyReport) -> None:
        """What this node's disk holds."""
        self._feed(CopyFound(self._clock_ms(), hierarchy, copy))

    async def agree(self, hierarchy: HierarchyId, tag: Tag, nodes: tuple[NodeId, ...]) -> None:
        """See `Replicas.agree`."""
        while True:
            stepped = self._step_to_come()  # before the core is told: that is a step, too
            self._feed(ReplicasChanged(self._clock_ms(), hierarchy, tag, nodes))
            until = self._clock_ms() + round(AGAIN_S * 1_000)
            while (left_ms := until - self._clock_ms()) > 0:
                if self._is_agreed(hierarchy, nodes):
                    return
                try:
                    async with asyncio.timeout(left_ms / 1_000):
                        await stepped.wait()
                except TimeoutError:
                    break
                stepped = self._step_to_come()

    def _step_to_come(self) -> asyncio.Event:
        self._next_step = self._next_step or asyncio.Event()
        return self._next_step

    def _is_agreed(self, hierarchy: HierarchyId, nodes: tuple[NodeId, ...]) -> bool:
        parts, at = self._parts, self._clock_ms()
        if parts is None or hierarchy not in parts.machines:
            raise NotAgreed(f"the agent doesn't manage {hierarchy}")
        if parts.authority.standing(hierarchy, at) is Standing.NONE:
            raise NotAgreed(f"this node doesn't own {hierarchy}")
        return in_sync_set.agreed(parts, hierarchy, nodes, at)


@dataclass(frozen=True)
class ResourceReplicas:
    """The copies of one resource's data."""

    agreements: Agreements
    hierarchy: HierarchyId
    tag: Tag

    def in_sync(self) -> tuple[str, ...]:
        """The nodes whose copies are whole, as far as this one knows."""
        return self.agreements.in_sync(self.hierarchy)

    async def agree(self, nodes: Collection[str]) -> None:
        """Have it agreed that exactly these nodes' copies are whole; see `Replicas.agree`."""
        names = tuple(NodeId(node) for node in sorted(nodes))
        await self.agreements.agree(self.hierarchy, self.tag, names)

    def found(self, holds: Holds, as_of_s: int = 0) -> None:
        """See `Replicas.found`."""
        self.agreements.found(self.hierarchy, CopyReport(tag=self.tag, holds=holds, as_of_s=as_of_s))
