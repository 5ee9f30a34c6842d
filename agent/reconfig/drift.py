"""Detection of lasting configuration drift, and of the hierarchies that it makes unsafe to take over.

Invariants:
- Among nodes that can reach each other, only one raises and clears the alarm, once for each node that differs
  from it. No alarm is raised while a change is still being applied node by node.
- This agent parses both configurations itself, so different agent versions cause no false differences.
- A conflict with a peer remains recorded while that peer is unreachable, until this node's own configuration
  changes.
- A peer configuration that cannot be parsed blocks no takeover.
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

LASTS_S = 120.0  # A difference between two nodes must last this long before it counts as drift.


@dataclass(frozen=True)
class InForce:
    """The configuration version that is active on one node, and the time of its activation."""

    node: NodeId
    number: int  # the version number in that node's own history
    text: str
    since_time: float


class DriftDetector:
    """Tracks how long each peer's configuration has differed from this node's, and which alarms are raised.

    In every method, `matches` maps each reachable peer to whether its configuration equals this node's.
    """

    def __init__(self, nodes: Sequence[NodeId], me: NodeId) -> None:
        # If one of these nodes is reachable, it raises the alarms instead of this node.
        self._before_me = frozenset(nodes[: nodes.index(me)])
        self._since: dict[NodeId, float] = {}
        self._told = set[NodeId]()

    def lasting(self, same: Mapping[NodeId, bool], at_s: float) -> list[NodeId]:
        """Update the drift timers, and return the peers that have differed for `DRIFT_AFTER_S`."""
        self._since = {peer: self._since.get(peer, at_s) for peer, is_same in same.items() if not is_same}
        return [peer for peer, since in self._since.items() if at_s - since >= LASTS_S]

    def is_mine_to_name(self, peer: NodeId, same: Mapping[NodeId, bool]) -> bool:
        """Return whether this node should raise the drift alarm for `peer`.

        It should if it has not done so yet and no node that precedes it in the configuration is reachable.
        """
        return peer not in self._told and self._before_me.isdisjoint(same)

    def named(self, peer: NodeId) -> None:
        """Record that the drift alarm for `peer` has been raised."""
        self._told.add(peer)

    def over(self, same: Mapping[NodeId, bool]) -> list[NodeId]:
        """Clear and return the peers that had a drift alarm and now have this node's configuration again."""
        resolved = [peer for peer in sorted(self._told) if same.get(peer)]
        self._told.difference_update(resolved)
        return resolved


def describe(mine: InForce, other: InForce, unlike: Sequence[HierarchyId]) -> Phrase:
    """Build the alarm message for configuration drift between two nodes.

    The message states how many lines differ, which hierarchies neither node will take over from the other,
    and the commands that make either configuration the common one.
    """
    # Counting lines takes linear time. A real diff of a large file would block the event loop for seconds.
    local_lines, remote_lines = Counter(mine.text.splitlines()), Counter(other.text.splitlines())
    added, removed = (remote_lines - local_lines).total(), (local_lines - remote_lines).total()
    newer = max(mine, other, key=lambda version: version.since_time)
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(newer.since_time))
    summary = say(
        "config-differs",
        peer=other.node,
        node=mine.node,
        more=added,
        less=removed,
        where=newer.node,
        when=when,
    )
    summary = say("config-unlike", first=summary, hierarchies=list(unlike)) if unlike else summary
    return say(
        "config-apart", first=summary, peer=other.node, node=mine.node, mine=mine.number, its=other.number
    )


READ_LIMIT_S = 5.0


class Unlike:
    """Finds the hierarchies that a peer defines differently from this node, and reports them to the core.

    The core does not take such a hierarchy over from that peer, because it would start different resources.
    """

    def __init__(self, context: ServiceContext, report: Callable[[PeerApart], None]) -> None:
        self._report = report
        self._context, self._disk = context, Disk(READ_LIMIT_S)
        # For each drifted peer: the digest that it reported, and its configuration (None if unparsable).
        self._theirs = dict[NodeId, tuple[str, Config | None]]()
        self._told = dict[NodeId, tuple[HierarchyId, ...]]()

    def knows(self, peer: NodeId, digest: str) -> bool:
        """Return whether the configuration of `peer` with this digest has already been recorded."""
        return peer in self._theirs and self._theirs[peer][0] == digest

    async def hear(self, peer: NodeId, digest: str, text: str) -> None:
        """Parse and record the configuration of a peer that has drifted from this node."""
        source, grandfathered = self._context.config.source, self._context.config.borne
        try:
            peer_config = await self._disk.do(lambda: parse(text, source, kits(), grandfathered))
        except (ConfigError, OSError):
            peer_config = None
        self._theirs[peer] = digest, peer_config

    def forget(self, peer: NodeId) -> None:
        """Discard the recorded configuration of `peer`, which matches this node's again."""
        self._theirs.pop(peer, None)

    def of(self, peer: NodeId) -> tuple[HierarchyId, ...]:
        """Return the hierarchies that `peer` defines differently from this node's active configuration."""
        _, peer_config = self._theirs.get(peer, ("", None))
        return unlike(peer_config.cluster, self._context.config.cluster) if peer_config is not None else ()

    def tell(self) -> None:
        """Send the core a `PeerApart` event for each peer whose conflicting hierarchies have changed."""
        for peer in sorted(self._told.keys() | self._theirs.keys()):
            hierarchies = self.of(peer)
            if hierarchies != self._told.get(peer, ()):
                self._told[peer] = hierarchies
                self._report(PeerApart(self._context.clock.boottime_ms(), peer, hierarchies))
