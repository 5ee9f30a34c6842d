"""Detection of lasting configuration drift, and of the hierarchies that it makes unsafe to take over.

Invariants:
- Among nodes that can reach each other, only one raises and clears the alarm, once for each node that differs
  from it. No alarm is raised while a change is still being applied node by node.
- This agent parses both configurations itself, so different agent versions cause no false differences.
- A conflict with a peer remains recorded while that peer is unreachable, until this node's own configuration
  changes.
- A peer configuration that cannot be parsed blocks no takeover.
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from agent.config.diff import diverged_hierarchies
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.core.events import PeerConfigDiverged
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.phrases import Phrase, message
from agent.runtime.context import ServiceContext
from agent.system.blocking import DiskRunner
from recovery_kits.registry import kits

DRIFT_AFTER_S = 120.0  # A difference between two nodes must last this long before it counts as drift.


@dataclass(frozen=True)
class ActiveVersion:
    """The configuration version that is active on one node, and the time of its activation."""

    node: NodeId
    number: int  # the version number in that node's own history
    text: str
    since_time: float


class DriftDetector:
    """Tracks how long each peer's configuration has differed from this node's.

    In every method, `matches` maps each reachable peer to whether its configuration equals this node's.
    """

    def __init__(self, nodes: Sequence[NodeId], me: NodeId) -> None:
        # If one of these nodes is reachable, it raises the alarms instead of this node.
        self._preceding_nodes = frozenset(nodes[: nodes.index(me)])
        self._since: dict[NodeId, float] = {}

    def drifted_peers(self, matches: Mapping[NodeId, bool], at_s: float) -> list[NodeId]:
        """Update the drift timers, and return the peers that have differed for `DRIFT_AFTER_S`."""
        self._since = {peer: self._since.get(peer, at_s) for peer, is_same in matches.items() if not is_same}
        return [peer for peer, since in self._since.items() if at_s - since >= DRIFT_AFTER_S]

    def is_reporter(self, matches: Mapping[NodeId, bool]) -> bool:
        """Return whether this node raises the drift alarms, because no node that precedes it is reachable."""
        return self._preceding_nodes.isdisjoint(matches)


def describe_drift(local: ActiveVersion, remote: ActiveVersion, conflicting: Sequence[HierarchyId]) -> Phrase:
    """Build the alarm message for configuration drift between two nodes.

    The message states how many lines differ, which hierarchies neither node will take over from the other,
    and the commands that make either configuration the common one.
    """
    # Counting lines takes linear time. A real diff of a large file would block the event loop for seconds.
    local_lines, remote_lines = Counter(local.text.splitlines()), Counter(remote.text.splitlines())
    added, removed = (remote_lines - local_lines).total(), (local_lines - remote_lines).total()
    newer = max(local, remote, key=lambda version: version.since_time)
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(newer.since_time))
    summary = message(
        "config-differs",
        peer=remote.node,
        node=local.node,
        more=added,
        less=removed,
        where=newer.node,
        when=when,
    )
    summary = (
        message("config-unlike", first=summary, hierarchies=list(conflicting)) if conflicting else summary
    )
    return message(
        "config-apart", first=summary, peer=remote.node, node=local.node, mine=local.number, its=remote.number
    )


READ_TIMEOUT_S = 5.0


class HierarchyConflicts:
    """Finds the hierarchies that a peer defines differently from this node, and reports them to the core.

    The core does not take such a hierarchy over from that peer, because it would start different resources.
    """

    def __init__(self, context: ServiceContext, report: Callable[[PeerConfigDiverged], None]) -> None:
        self._report = report
        self._context, self._disk = context, DiskRunner(READ_TIMEOUT_S)
        # For each drifted peer: the digest that it reported, and its configuration (None if unparsable).
        self._peer_configs = dict[NodeId, tuple[str, Config | None]]()
        self._reported = dict[NodeId, tuple[HierarchyId, ...]]()

    def has_config(self, peer: NodeId, digest: str) -> bool:
        """Return whether the configuration of `peer` with this digest has already been recorded."""
        return peer in self._peer_configs and self._peer_configs[peer][0] == digest

    async def record_config(self, peer: NodeId, digest: str, text: str) -> None:
        """Parse and record the configuration of a peer that has drifted from this node."""
        source, grandfathered = self._context.config.source, self._context.config.borne
        try:
            peer_config = await self._disk.run(lambda: parse(text, source, kits(), grandfathered))
        except ConfigError:
            peer_config = None
        except OSError:  # A timeout says nothing about the text, which the next comparison fetches again.
            return
        self._peer_configs[peer] = digest, peer_config

    def discard_config(self, peer: NodeId) -> None:
        """Discard the recorded configuration of `peer`, which matches this node's again."""
        self._peer_configs.pop(peer, None)

    def conflicts_with(self, peer: NodeId) -> tuple[HierarchyId, ...]:
        """Return the hierarchies that `peer` defines differently from this node's active configuration."""
        _, peer_config = self._peer_configs.get(peer, ("", None))
        return (
            diverged_hierarchies(peer_config.cluster, self._context.config.cluster)
            if peer_config is not None
            else ()
        )

    def report_changes(self) -> None:
        """Send the core a `PeerConfigDiverged` event for each peer whose conflicting hierarchies
        have changed.
        """
        for peer in sorted(self._reported.keys() | self._peer_configs.keys()):
            hierarchies = self.conflicts_with(peer)
            if hierarchies != self._reported.get(peer, ()):
                self._reported[peer] = hierarchies
                self._report(PeerConfigDiverged(self._context.clock.boottime_ms(), peer, hierarchies))
