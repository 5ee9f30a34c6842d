"""What the applications of a hierarchy need of others, counted on every node that may run it.

Invariants:
- it starts and stops nothing: in service here is a mark in the agent's runtime folder, gone with the machine;
- who doesn't answer fails no check, for another node may not reach it either: it is an alarm, and whether to
  move is for agent/core/policy/reachability.py, which knows what the other nodes reach.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.toml.host_port import HostPort
from agent.core.model import Thing
from recovery_kits.contract import Check, Finding, Kit, Tools
from recovery_kits.link.targets import LinkTarget


@dataclass(frozen=True, kw_only=True)
class LinkParameters:
    """The `link` kit's parameters."""

    reach: Annotated[
        tuple[HostPort, ...],
        Meta(
            description="What the applications need of other machines: a TCP port of each, by which a node "
            "counts what it reaches.",
            min_length=1,
            examples=[["10.0.3.21:8080", "db.example.com:5432"]],
        ),
    ]

    def __post_init__(self) -> None:
        if len(set(self.reach)) < len(self.reach):
            raise BadParameter("reach", "a host and port is there twice; keep one of them")


class LinkKit(Kit[LinkParameters]):
    """The ways from this node to some ports."""

    kind = "link"
    brings, looks_at = (), ()
    summary = "moves a hierarchy to a node that reaches more of what it needs"
    Parameters = LinkParameters
    is_application = False

    def __init__(self, parameters: LinkParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._mark = tools.site.runtime_dir / self.kind / tools.tag
        self._targets = [LinkTarget(each) for each in parameters.reach]

    @classmethod
    def can_recover(cls, parameters: LinkParameters) -> bool:  # noqa: ARG003
        """Nothing here can be repaired."""
        return False

    @classmethod
    def touches(cls, parameters: LinkParameters) -> tuple[Thing, ...]:  # noqa: ARG003
        """Nothing: it only looks."""
        return ()

    async def restore(self) -> None:
        """Remember that it is in service here."""
        try:
            self._mark.parent.mkdir(parents=True, exist_ok=True)
            self._mark.touch()
        except OSError as problem:
            raise self.error("restore", str(problem)) from problem

    async def remove(self) -> None:
        """Forget that."""
        try:
            self._mark.unlink(missing_ok=True)
        except OSError as problem:
            raise self.error("remove", str(problem)) from problem

    async def quick_check(self) -> Check:
        """UNKNOWN while something can't be connected to."""
        if not self._mark.exists():
            return Check.failed("it isn't in service here")
        silent = await self._silent()
        return Check.unknown(f"no connection to {', '.join(silent)}") if silent else Check.ok()

    async def reach(self) -> Mapping[str, bool]:
        """Which ports can be connected to."""
        answers = await asyncio.gather(*(each.answers() for each in self._targets), return_exceptions=True)
        found = dict[str, bool]()
        for target, answer in zip(self._targets, answers, strict=True):
            if isinstance(answer, BaseException):
                raise self.unanswered("reach", f"{target.at}: {answer}") from answer
            found[str(target.at)] = answer
        return found

    async def validate(self) -> list[Finding]:
        """What can't be connected to now: it may be down, or a wrong port."""
        silent = await self._silent()
        remedy = "correct `reach`, or allow this node's connections"
        return [Finding(f"no connection to {each}", remedy, note=True) for each in silent]

    async def _silent(self) -> list[str]:
        return [name for name, answers in (await self.reach()).items() if not answers]
