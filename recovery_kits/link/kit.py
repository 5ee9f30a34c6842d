"""The `link` recovery kit: probes the TCP ports that a hierarchy needs from every node that may run it.

Invariants:
- The kit starts and stops nothing. "In service" is only a marker file in the agent's runtime directory, which
  a reboot removes.
- An unreachable target raises an alarm but does not fail the check, because other nodes may not reach it
  either. agent/core/policy/reachability.py compares the nodes' results and decides whether to move the
  hierarchy.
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
            description="The TCP ports of other hosts that the applications depend on. Each node counts how "
            "many of them it can connect to.",
            min_length=1,
            examples=[["10.0.3.21:8080", "db.example.com:5432"]],
        ),
    ]

    def __post_init__(self) -> None:
        if len(set(self.reach)) < len(self.reach):
            raise BadParameter("reach", "the same host and port is listed twice. Remove the duplicate.")


class LinkKit(Kit[LinkParameters]):
    """Monitors whether this node can connect to a list of TCP ports on other hosts."""

    kind = "link"
    brings, looks_at = (), ()
    summary = "moves a hierarchy to a node that can reach more of the hosts that it depends on"
    Parameters = LinkParameters
    is_application = False

    def __init__(self, parameters: LinkParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._marker_file = tools.site.runtime_dir / self.kind / tools.tag
        self._targets = [LinkTarget(endpoint) for endpoint in parameters.reach]

    @classmethod
    def can_recover(cls, parameters: LinkParameters) -> bool:  # noqa: ARG003
        """Return False, because a lost network connection cannot be repaired by a local recovery."""
        return False

    @classmethod
    def touches(cls, parameters: LinkParameters) -> tuple[Thing, ...]:  # noqa: ARG003
        """Return no managed objects, because this kit only probes other hosts."""
        return ()

    async def restore(self) -> None:
        """Create the marker file that records that the resource is in service on this node."""
        try:
            self._marker_file.parent.mkdir(parents=True, exist_ok=True)
            self._marker_file.touch()
        except OSError as error:
            raise self.error("restore", f"cannot create the in-service marker file: {error}") from error

    async def remove(self) -> None:
        """Delete the marker file that records that the resource is in service on this node."""
        try:
            self._marker_file.unlink(missing_ok=True)
        except OSError as error:
            raise self.error("remove", f"cannot delete the in-service marker file: {error}") from error

    async def quick_check(self) -> Check:
        """Probe the targets, and report UNKNOWN if any is unreachable.

        Fail only if the marker file is missing.
        """
        if not self._marker_file.exists():
            return Check.failed("the resource is not in service on this node")
        unreachable = await self._unreachable_targets()
        return Check.unknown(f"cannot connect to {', '.join(unreachable)}") if unreachable else Check.ok()

    async def reach(self) -> Mapping[str, bool]:
        """Probe all targets concurrently, and return whether each accepts a TCP connection.

        Raise `Unanswered` if a target cannot be probed, for example because its name was never resolved.
        """
        results = await asyncio.gather(
            *(target.is_reachable() for target in self._targets), return_exceptions=True
        )
        reachable = dict[str, bool]()
        for target, result in zip(self._targets, results, strict=True):
            if isinstance(result, BaseException):
                raise self.unanswered("reach", f"cannot probe {target.endpoint}: {result}") from result
            reachable[str(target.endpoint)] = result
        return reachable

    async def validate(self) -> list[Finding]:
        """Return a note for each unreachable target, which may be down or configured with the wrong port."""
        unreachable = await self._unreachable_targets()
        remedy = (
            "correct the unreachable target in `reach`, or allow connections to that target from this node"
        )
        return [Finding(f"cannot connect to {target}", remedy, note=True) for target in unreachable]

    async def _unreachable_targets(self) -> list[str]:
        return [name for name, is_reachable in (await self.reach()).items() if not is_reachable]
