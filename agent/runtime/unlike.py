"""What this node would start as something else than a peer had it, because their configurations stay apart.

Keeps: both texts are read by this agent, so that two versions of it find no difference where there is none;
what was found of a peer holds while it is away, until this node's own configuration changes; what can't be
read speaks against nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from agent.config.diff import unlike
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.core.events import PeerApart
from agent.core.ids import HierarchyId, NodeId
from agent.runtime.context import ServiceContext
from agent.runtime.disk import Disk
from recovery_kits.registry import kits

READ_LIMIT_S = 5.0


class Unlike:
    """As one node sees its peers."""

    def __init__(self, context: ServiceContext, report: Callable[[PeerApart], None]) -> None:
        self._report = report
        self._context, self._disk = context, Disk(READ_LIMIT_S)
        self._theirs = dict[NodeId, tuple[str, Config | None]]()  # with the digest that the peer gave it
        self._told = dict[NodeId, tuple[HierarchyId, ...]]()

    def knows(self, peer: NodeId, digest: str) -> bool:
        """Was that configuration of the peer's heard?"""
        return peer in self._theirs and self._theirs[peer][0] == digest

    async def hear(self, peer: NodeId, digest: str, text: str) -> None:
        """A peer that is apart has this one."""
        source, borne = self._context.config.source, self._context.config.borne
        try:
            theirs = await self._disk.do(lambda: parse(text, source, kits(), borne))
        except (ConfigError, OSError):
            theirs = None
        self._theirs[peer] = digest, theirs

    def forget(self, peer: NodeId) -> None:
        """It has this node's configuration."""
        self._theirs.pop(peer, None)

    def of(self, peer: NodeId) -> tuple[HierarchyId, ...]:
        """By the configuration that is in force here."""
        _, theirs = self._theirs.get(peer, ("", None))
        return unlike(theirs.cluster, self._context.config.cluster) if theirs is not None else ()

    def tell(self) -> None:
        """Have the core know."""
        for peer in sorted(self._told.keys() | self._theirs.keys()):
            found = self.of(peer)
            if found != self._told.get(peer, ()):
                self._told[peer] = found
                self._report(PeerApart(self._context.clock.boottime_ms(), peer, found))
