"""Nodes whose configurations differ: told once that lasts, with the commands that end it.

Keeps: of all nodes that hear each other, one tells it, once for each node that differs from it, and when that
is over. While a file is changed on one node after the other, nobody is told anything.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from agent.core.ids import HierarchyId, NodeId
from agent.core.phrases import Phrase, say

LASTS_S = 120.0  # a difference that people are told of


@dataclass(frozen=True)
class InForce:
    """What one node goes by."""

    node: NodeId
    number: int  # in its own history
    text: str
    since_time: float


class Differences:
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
