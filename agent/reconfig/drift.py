"""Detects lasting configuration drift between nodes, and the hierarchies that it makes unsafe to take over.

Invariants:
- Of the nodes that can reach each other, one raises the alarm, once for each node that differs from it, and
  clears it. No alarm is raised while a change is still being applied node by node.
- This agent parses both configurations, so two agent versions find no difference where there is none.
- A finding about a peer holds while that peer is away, until this node's own configuration changes.
- A configuration that cannot be parsed blocks no takeover.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from agent.config.diff import unlike
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.core.events import PeerApart
from agent.core.ids import HierarchyId, NodeId
from agent.core.phrases import Phrase, say
from agent.runtime.context import ServiceContext
from agent.system.blocking import Disk
from recovery_kits.registry import kits

LASTS_S = 120.0  # a difference that people are told of


@dataclass(frozen=True)
class InForce:
    """What one node goes by."""

    node: NodeId
    number: int  # in its own history
    text: str
    since_time: float


class DriftDetector:
    """As one node sees them."""

    def __init__(self, nodes: Sequence[NodeId], me: NodeId) -> None:
        self._before_me = frozenset(nodes[: nodes.index(me)])  # if one of these is heard, it tells
        self._since: dict[NodeId, float] = {}
        self._told = set[NodeId]()

    def lasting(self, same: Mapping[NodeId, bool], at_s: float) -> list[NodeId]:
        """Who stays apart. `same`: has each peer that is heard this node's configuration?"""
        self._since = {peer: self._since.get(peer, at_s) for peer, is_same in same.items() if not is_same}
        return [peer for peer, since in self._since.items() if at_s - since >= LASTS_S]

    def is_mine_to_name(self, peer: NodeId, same: Mapping[NodeId, bool]) -> bool:
        """Does nobody know it yet, nor another node tell it?"""
        return peer not in self._told and self._before_me.isdisjoint(same)

    def named(self, peer: NodeId) -> None:
        """People know it."""
        self._told.add(peer)

    def over(self, same: Mapping[NodeId, bool]) -> list[NodeId]:
        """Who was named and is like this node again."""
        again = [peer for peer in sorted(self._told) if same.get(peer)]
        self._told.difference_update(again)
        return again


def describe(mine: InForce, other: InForce, unlike: Sequence[HierarchyId]) -> Phrase:
    """How they differ, what neither takes over from the other for that, and what ends it either way."""
    # Counting lines takes linear time. A real diff of a large file would block the event loop for seconds.
    here, there = Counter(mine.text.splitlines()), Counter(other.text.splitlines())
    more, less = (there - here).total(), (here - there).total()
    newer = max(mine, other, key=lambda each: each.since_time)
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(newer.since_time))
    how = say(
        "config-differs", peer=other.node, node=mine.node, more=more, less=less, where=newer.node, when=when
    )
    how = say("config-unlike", first=how, hierarchies=list(unlike)) if unlike else how
    return say("config-apart", first=how, peer=other.node, node=mine.node, mine=mine.number, its=other.number)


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
