"""The `link` recovery kit: probes the TCP ports that a hierarchy needs from every node that may run it.

Invariants:
- An unreachable target raises an alarm but does not fail the check, because other nodes may not reach it
  either. agent/core/policy/moves/reachability.py compares the nodes' results and decides whether to move the
  hierarchy.
"""

import asyncio
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.toml.host_port import HostPort
from recovery_kits.contract import Check, Finding, Tools
from recovery_kits.link.targets import LinkTarget
from recovery_kits.linux.marker_kit import MarkerKit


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
            extra={"same_on_all_nodes": True},
        ),
    ]
    comm_path: Annotated[
        str | None,
        Meta(
            description="The comm path on the clients' interface. If this is set, the targets count only "
            "while that path is down, and show which node has lost the interface.",
            examples=["main"],
            extra={"same_on_all_nodes": True, "safe": True},
        ),
    ] = None

    def __post_init__(self) -> None:
        if len(set(self.reach)) < len(self.reach):
            raise BadParameter("reach", "the same host and port is listed twice. Remove the duplicate.")


class LinkKit(MarkerKit[LinkParameters]):
    """Monitors whether this node can connect to a list of TCP ports on other hosts."""

    kind = "link"
    summary = "moves a hierarchy to a node that can reach more of the hosts that it depends on"
    Parameters = LinkParameters

    def __init__(self, parameters: LinkParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._targets = [LinkTarget(endpoint) for endpoint in parameters.reach]

    async def quick_check(self) -> Check:
        """Probe the targets, and report UNKNOWN if any is unreachable.

        Fail only if the marker file is missing. With a `comm_path`, that path has the alarm instead.
        """
        if (check := await super().quick_check()) != Check.ok() or self.parameters.comm_path:
            return check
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
            if self.parameters.comm_path and isinstance(result, (socket.gaierror, TimeoutError)):
                reachable[str(target.endpoint)] = False  # The name servers are behind the same interface.
                continue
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
