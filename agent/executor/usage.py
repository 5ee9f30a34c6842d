"""What a hierarchy takes on this node: processors, memory, and time for its checks. None: nobody can tell."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import psutil

from agent.core.ids import Tag
from agent.core.model import Hierarchy
from agent.executor.exit_monitor import processes_of
from agent.process.app_cgroup import group_of
from agent.process.resource_cgroup import ControlGroup, ResourceGroup
from recovery_kits.contract import Kit


class Consumption:
    """Of all that runs here."""

    def __init__(
        self, kits: Callable[[], Mapping[Tag, Kit[Any]]], checked_ms: Callable[[], Mapping[Tag, int]]
    ) -> None:
        self._kits, self._checked_ms = kits, checked_ms

    def cpu_s(self, spec: Hierarchy) -> float | None:
        """The processor time of what its resources have started here."""
        used = [each.cpu_s() for each in self._groups(spec)]
        known = [each for each in used if each is not None]
        return sum(known) if known else None

    def memory_percent(self, spec: Hierarchy) -> float | None:
        """How much of their memory the processes of one of its resources have, the fullest."""
        total = psutil.virtual_memory().total
        known = [each.memory() for each in self._groups(spec)]
        return max((100 * has / (most or total) for has, most in known if has), default=None)

    def check_ms(self, spec: Hierarchy) -> int | None:
        """How long the last check of one of its resources took, the slowest."""
        took_ms = self._checked_ms()
        return max((took_ms[each.tag] for each in spec.resources if each.tag in took_ms), default=None)

    def _groups(self, spec: Hierarchy) -> Iterator[ControlGroup]:
        """The agent's own, or those of whoever started the processes for it: systemd, a container engine."""
        for each in spec.resources:
            kit = self._kits()[each.tag]
            own = kit.tools.group if isinstance(kit.tools.group, ResourceGroup) else None
            processes = set(processes_of(each.tag, kit)).difference(own.processes() if own else ())
            if processes:
                yield from map(ControlGroup, {*filter(None, map(group_of, processes))})
            elif own is not None:
                yield own
