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
from agent.core.phrases import Phrase, message
from agent.decoding import decode_json

COLLISION_TURNS = 2  # This many alternating writes prove that both clusters are running.


class ClusterFingerprint(msgspec.Struct, frozen=True):
    """The key IDs and node addresses that distinguish a cluster from another cluster with the same name."""

    keys: tuple[str, ...]  # The IDs of the cluster keys, the active key first.
    nodes: Mapping[str, tuple[str, ...]]  # Each node's addresses on the comm paths.

    def __str__(self) -> str:
        return ", ".join(f"{node} ({', '.join(addresses[:1])})" for node, addresses in self.nodes.items())

    def is_same_cluster(self, other: ClusterFingerprint) -> bool:
        """Return whether both fingerprints describe the same cluster, that is, share a key and a node.

        A running cluster may rotate keys and replace nodes, but never all of them at once.
        """
        return not set(self.keys).isdisjoint(other.keys) and self.shares_node_with(other)

    def shares_node_with(self, other: ClusterFingerprint) -> bool:
        """Return whether both fingerprints contain a node with the same name and at least one common
        address.
        """
        return any(
            not set(addresses).isdisjoint(other.nodes.get(node, ())) for node, addresses in self.nodes.items()
        )


class Fingerprints(msgspec.Struct, frozen=True):
    """The document, stored next to the arbiter's votes, with the fingerprints of the clusters that use one
    name.

    Agents of the first release write no fingerprint and leave existing ones in place.
    """

    kagemusha: str = "written by kage check"
    newest: ClusterFingerprint | None = None
    before: ClusterFingerprint | None = None  # Another cluster's fingerprint, which `newest` replaced.
    turns: int = 0  # How many times one cluster has replaced another cluster's fingerprint.

    def after_poll(self, own: ClusterFingerprint, *, settled: bool) -> Fingerprints:
        """Return the document that should be stored after the cluster with the fingerprint `own` has polled
        it.

        `settled` means that the document has not changed for several polls, in which case another cluster's
        fingerprint is removed.
        """
        if self.newest is None:
            return Fingerprints(newest=own)
        if not own.is_same_cluster(self.newest):
            return Fingerprints(newest=own, before=self.newest, turns=self.turns + 1)
        updated = replace(self, before=None, turns=0) if settled else self
        is_current = own.keys[0] in self.newest.keys and own.nodes == self.newest.nodes
        return updated if is_current else replace(updated, newest=own)


@dataclass(frozen=True)
class NameCollision:
    """Another cluster that has the same name as this cluster and has used the same arbiter."""

    name: str
    own: ClusterFingerprint
    other: ClusterFingerprint
    is_running: bool  # True if the other cluster is known to be running. Otherwise, it may no longer exist.

    @property
    def warning(self) -> Phrase:
        """Return a message that describes the name collision and its remedy."""
        return message("clauses", clauses=[self.problem, self.remedy])

    @property
    def problem(self) -> Phrase:
        """Return a message that describes the name collision and lists the nodes of both clusters."""
        other_nodes, own_nodes = str(self.other), str(self.own)
        return message(
            "namesake-runs" if self.is_running else "namesake-was",
            name=self.name,
            its=other_nodes,
            mine=own_nodes,
        )

    @property
    def remedy(self) -> Phrase:
        """Return a message that tells the operator how to resolve the name collision."""
        return message("compare-keys" if self.other.shares_node_with(self.own) else "rename-cluster")


def cluster_fingerprint(config: Config, key_ids: Sequence[bytes]) -> ClusterFingerprint:
    """Return the fingerprint of the cluster that has this configuration and these key IDs."""
    nodes = {
        str(node): tuple(str(path.addresses[node]) for path in config.paths if node in path.addresses)
        for node in config.cluster.nodes
    }
    return ClusterFingerprint(tuple(key_id.hex() for key_id in key_ids), nodes)


def find_name_collision(
    name: str, own: ClusterFingerprint, fingerprints: Fingerprints
) -> NameCollision | None:
    """Return the name collision if `fingerprints` includes a cluster other than `own`, and otherwise None."""
    for other in (fingerprints.newest, fingerprints.before):
        if other is not None and not own.is_same_cluster(other):
            return NameCollision(name, own, other, is_running=fingerprints.turns >= COLLISION_TURNS)
    return None


def encode_fingerprints(fingerprints: Fingerprints) -> bytes:
    """Encode the fingerprint document as JSON for storage in the arbiter."""
    return msgspec.json.encode(fingerprints)


def decode_fingerprints(content: bytes) -> Fingerprints:
    """Decode the fingerprint document. An unreadable document is treated as empty, so that it is
    overwritten.
    """
    try:
        return decode_json(content, type=Fingerprints)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return Fingerprints()
