"""Finds the restarts that were requested outside the cluster and that explain a failed check.

Invariant: while a guarded unit is restarted or upgraded, a failed check of a resource above it is not a
failure. A recovery could not succeed, and would lead to a failover.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from agent.core.context import NodeContext
from agent.core.ids import Tag
from agent.core.state import Goal
from recovery_kits.sdk.units import RunsUnit


class Interruptions:
    """Queries the kits that implement `RunsUnit`, along the dependencies of a resource."""

    def __init__(self) -> None:
        self._units = dict[Tag, RunsUnit]()
        self._context: NodeContext | None = None

    def use(self, kits: Mapping[Tag, object]) -> None:
        """Replace the set of kits."""
        self._units = {tag: kit for tag, kit in kits.items() if isinstance(kit, RunsUnit)}

    def after_step(self, node_context: NodeContext) -> None:
        """Record the context from which the dependencies are read."""
        self._context = node_context

    async def of_resource(self, tag: Tag, since_s: float) -> str:
        """Describe an interruption of the resource or of one of its dependencies, or return ""."""
        own = await self._units[tag].interruption(since_s) if tag in self._units else ""
        return own or await self.of_dependencies(tag, since_s)

    async def of_dependencies(self, tag: Tag, since_s: float = math.inf) -> str:
        """Describe an interruption of a dependency of a resource that should be running, or return ""."""
        machines = self._context.machines.values() if self._context and self._units else ()
        machine = next((machine for machine in machines if tag in machine.state.resources), None)
        for other in sorted(machine.dependencies(tag)) if machine and machine.state.goal is Goal.UP else ():
            if other in self._units and (reason := await self._units[other].interruption(since_s)):
                return reason
        return ""
