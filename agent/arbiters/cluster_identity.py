"""Detection of two clusters that have the same name and share an arbiter, and so overwrite each other's
votes.

Each cluster stores a fingerprint next to the votes:

    {"kagemusha": "written by kage check",
     "newest": {"keys": ["5e6f7a8b"], "nodes": {"db-01": ["10.0.3.4"]}}, "before": null, "turns": 0}

An agent that finds another cluster's fingerprint moves it to `before`, stores its own as `newest`, and
increments `turns`. If the other cluster is still running, it does the same, so two turns prove that both
clusters are running. If the other cluster no longer exists, its fingerprint is removed after several polls
without a change.

Invariants:
- Fingerprints only cause warnings. They never affect a decision about ownership.
- Fingerprints contain no secrets. Key IDs are also sent in plain text in every heartbeat.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from agent.config.model import Config
from agent.core.phrases import Phrase, say

BOTH_RUN = 2  # This many alternating writes prove that both clusters are running.


class ClusterMark(msgspec.Struct, frozen=True):
    """The key IDs and node addresses that distinguish a cluster from another cluster with the same name."""

    keys: tuple[str, ...]  # The IDs of the cluster keys, the active key first.
    nodes: Mapping[str, tuple[str, ...]]  # Each node's addresses on the comm paths.

    def __str__(self) -> str:
        return ", ".join(f"{node} ({', '.join(addresses[:1])})" for node, addresses in self.nodes.items())

    def is_same_cluster(self, other: ClusterMark) -> bool:
        """Return whether both fingerprints describe the same cluster, that is, share a key and a node.

        A running cluster may rotate keys and replace nodes, but never all of them at once.
        """
        return not set(self.keys).isdisjoint(other.keys) and self.has_node_of(other)

    def has_node_of(self, other: ClusterMark) -> bool:
        """Return whether both fingerprints contain a node with the same name and at least one common
        address.
        """
        return any(
            not set(addresses).isdisjoint(other.nodes.get(node, ())) for node, addresses in self.nodes.items()
        )


class Marks(msgspec.Struct, frozen=True):
    """The document, stored next to the arbiter's votes, with the fingerprints of the clusters that use one
    name.

    Agents of the first release write no fingerprint and leave existing ones in place.
    """

    kagemusha: str = "written by kage check"
    newest: ClusterMark | None = None
    before: ClusterMark | None = None  # Another cluster's fingerprint, which `newest` replaced.
    turns: int = 0  # How many times one cluster has replaced another cluster's fingerprint.

    def after_look_of(self, mine: ClusterMark, *, settled: bool) -> Marks:
        """Return the document that should be stored after the cluster with the fingerprint `own` has polled
        it.

        `settled` means that the document has not changed for several polls, in which case another cluster's
        fingerprint is removed.
        """
        if self.newest is None:
            return Marks(newest=mine)
        if not mine.is_same_cluster(self.newest):
            return Marks(newest=mine, before=self.newest, turns=self.turns + 1)
        updated = replace(self, before=None, turns=0) if settled else self
        is_current = mine.keys[0] in self.newest.keys and mine.nodes == self.newest.nodes
        return updated if is_current else replace(updated, newest=mine)


@dataclass(frozen=True)
class Namesake:
    """Another cluster that has the same name as this cluster and has used the same arbiter."""

    name: str
    mine: ClusterMark
    its: ClusterMark
    runs: bool  # True if the other cluster is known to be running. Otherwise, it may no longer exist.

    @property
    def warning(self) -> Phrase:
        """Return a message that describes the name collision and its remedy."""
        return say("clauses", clauses=[self.problem, self.remedy])

    @property
    def problem(self) -> Phrase:
        """Return a message that describes the name collision and lists the nodes of both clusters."""
        other_nodes, own_nodes = str(self.its), str(self.mine)
        return say(
            "namesake-runs" if self.runs else "namesake-was", name=self.name, its=other_nodes, mine=own_nodes
        )

    @property
    def remedy(self) -> Phrase:
        """Return a message that tells the operator how to resolve the name collision."""
        return say("compare-keys" if self.its.has_node_of(self.mine) else "rename-cluster")


def mark_of(config: Config, key_ids: Sequence[bytes]) -> ClusterMark:
    """Return the fingerprint of the cluster that has this configuration and these key IDs."""
    nodes = {
        str(node): tuple(str(path.addresses[node]) for path in config.paths if node in path.addresses)
        for node in config.cluster.nodes
    }
    return ClusterMark(tuple(key_id.hex() for key_id in key_ids), nodes)


def namesake(name: str, mine: ClusterMark, marks: Marks) -> Namesake | None:
    """Return the name collision if `fingerprints` includes a cluster other than `own`, and otherwise None."""
    for other in (marks.newest, marks.before):
        if other is not None and not mine.is_same_cluster(other):
            return Namesake(name, mine, other, runs=marks.turns >= BOTH_RUN)
    return None


def encode_marks(marks: Marks) -> bytes:
    """Encode the fingerprint document as JSON for storage in the arbiter."""
    return msgspec.json.encode(marks)


def decode_marks(content: bytes) -> Marks:
    """Decode the fingerprint document. An unreadable document is treated as empty, so that it is
    overwritten.
    """
    try:
        return msgspec.json.decode(content, type=Marks)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return Marks()
