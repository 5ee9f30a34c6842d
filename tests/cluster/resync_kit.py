"""A replicated test kit whose resync never completes.

A real mirror needs md and nbd, which only the virtual machine lab has. This kit copies no data. It reports
through the replica contract, as the mirror kit does, so the agents and their reports are real.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from recovery_kits.contract import Check, Holds, Kit
from recovery_kits.registry import GROUP

PERCENT = 43


@dataclass(frozen=True, kw_only=True)
class ResyncParameters:
    """The parameters of the kit."""

    source: str  # The node with the complete replica.
    target: str  # The node that is being resynced.


class ResyncKit(Kit[ResyncParameters]):
    """A kit that reports a complete replica on one node, and a running resync to another."""

    kind, summary, Parameters = "resync", "a mirror that is always resyncing", ResyncParameters
    replicated = True
    _is_up = False

    async def restore(self) -> None:
        self._is_up = True

    async def remove(self) -> None:
        self._is_up = False

    async def quick_check(self) -> Check:
        is_source = self.tools.node == self.parameters.source
        self.tools.replicas.found(Holds.WHOLE if is_source else Holds.PARTIAL)
        return Check.ok() if self._is_up else Check.failed("the mirror is not assembled")

    async def attend(self) -> None:
        await self.tools.replicas.agree({self.parameters.source})
        await asyncio.Event().wait()

    def details(self) -> Mapping[str, Any]:
        leg = {"node": self.parameters.target, "state": "copying", "percent": PERCENT, "seconds_left": 518}
        return {"role": "source", "legs": [leg]} if self._is_up else {"role": "target"}


def install(directory: Path) -> None:
    """Register the kit's entry point for the processes that have `directory` on their PYTHONPATH."""
    metadata = directory / "resync_kit-1.dist-info"
    metadata.mkdir(parents=True, exist_ok=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: resync-kit\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(f"[{GROUP}]\n{ResyncKit.kind} = {__name__}:ResyncKit\n")
