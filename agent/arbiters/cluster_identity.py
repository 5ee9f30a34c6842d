"""Distinguishes clusters that have the same name and share an arbiter, and so would share their votes.

A cluster with a `cluster.id` writes it into each record, and refuses a record that has another ID. Records
are written rarely, so each cluster also stores a fingerprint next to the votes:

    {"kagemusha": "written by kage check",
     "newest": {"keys": ["5e6f7a8b"], "nodes": {"db-01": ["10.0.3.4"]}}, "before": null, "turns": 0}

An agent that finds another cluster's fingerprint moves it to `before`, stores its own as `newest`, and
increments `turns`. If the other cluster is still running, it does the same, so two turns prove that both
clusters are running. If the other cluster no longer exists, its fingerprint is removed after several polls
without a change. The first cluster that has a hierarchy also stays recorded as the `holder` of the name.

Invariants:
- The ID never selects a record. Nodes that disagree about it still compare and swap the same record, so a
  wrong ID can cost a node the arbiter's vote, but cannot give two nodes that vote.
- A record with another ID is replaced only after its cluster was destroyed, and is never interpreted.
- Otherwise, fingerprints only cause warnings and reject configuration changes. They never affect a vote.
- Fingerprints contain no secrets. Key IDs are also sent in plain text in every heartbeat.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from agent.config.model import Config
from agent.core.text.phrases import Phrase, message
from agent.decoding import decode_json

COLLISION_TURNS = 2  # This many alternating writes prove that both clusters are running.
MAX_DESTROYED_IDS = 64  # The records of a cluster that was destroyed before these are refused again.


class ClusterFingerprint(msgspec.Struct, frozen=True, omit_defaults=True):
    """The key IDs and node addresses that distinguish a cluster from another cluster with the same name."""

    keys: tuple[str, ...]  # The IDs of the cluster keys, the active key first.
    nodes: Mapping[str, tuple[str, ...]]  # Each node's addresses on the comm paths.
    id: str = ""  # The value of `cluster.id`, if the cluster has one.
    destroyed: bool = False  # Whether `kage cluster destroy` has reached every node.

    def __str__(self) -> str:
        return ", ".join(f"{node} ({', '.join(addresses[:1])})" for node, addresses in self.nodes.items())

    def is_same_cluster(self, other: ClusterFingerprint) -> bool:
        """Return whether both fingerprints describe the same cluster, that is, share a key and a node.

        A running cluster may rotate keys and replace nodes, but never all of them at once.
        """
        return not set(self.keys).isdisjoint(other.keys) and self.shares_node_with(other)

    def has_identity_of(self, other: ClusterFingerprint) -> bool:
        """Return whether this cluster may use the records of `other`. The IDs decide if both have one."""
        return self.id == other.id if self.id and other.id else self.is_same_cluster(other)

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

    A document that the first release has stored has no fingerprint.
    """

    kagemusha: str = "written by kage check"
    newest: ClusterFingerprint | None = None
    before: ClusterFingerprint | None = None  # Another cluster's fingerprint, which `newest` replaced.
    turns: int = 0  # How many times one cluster has replaced another cluster's fingerprint.
    holder: ClusterFingerprint | None = None  # Read it through `current_holder`.
    destroyed_ids: tuple[str, ...] = ()  # The oldest is first. "" stands for a cluster without an ID.

    @property
    def clusters(self) -> tuple[ClusterFingerprint, ...]:
        """Return every stored fingerprint. Several may describe the same cluster."""
        return tuple(filter(None, (self.holder, self.newest, self.before)))

    @property
    def current_holder(self) -> ClusterFingerprint | None:
        """Return the cluster to which the records belong, or None if a new cluster may use them.

        A cluster without an ID may run a release that records no holder, so its fingerprint counts as one.
        """
        holder = self.holder or (self.newest if self.newest and not self.newest.id else None)
        return None if holder is None or holder.destroyed else holder

    def after_poll(self, own: ClusterFingerprint, *, settled: bool, claims: bool = False) -> Fingerprints:
        """Return the document that should be stored after the cluster with the fingerprint `own` has polled
        it.

        `settled` means that the document has not changed for several polls, in which case another cluster's
        fingerprint is removed. `claims` means that the cluster has a hierarchy. Only such a cluster becomes
        the holder, so that an abandoned `kage init` does not block the next one.
        """
        if not claims and any(known.destroyed and own.has_identity_of(known) for known in self.clusters):
            return self  # The last agent of a destroyed cluster is about to stop.
        updated, holder = self._with_newest(own, settled=settled), self.current_holder
        if holder is not None and not own.has_identity_of(holder):
            claims = claims and settled and not own.is_same_cluster(holder)
        elif holder is not None:
            claims = True
        if not claims:
            return replace(updated, holder=holder) if own.id else updated
        return replace(
            updated,
            holder=updated.newest if own.id else None,
            destroyed_ids=tuple(known for known in self.destroyed_ids if known != own.id),
        )

    def after_destruction(self, own: ClusterFingerprint) -> Fingerprints:
        """Return the document which records that the cluster `own` is destroyed, and keeps all others."""
        destroyed = replace(own, destroyed=True)
        holder, newest, before = (
            destroyed if known and own.has_identity_of(known) else known
            for known in (self.holder, self.newest or own, self.before)
        )
        ids = tuple(dict.fromkeys((*self.destroyed_ids, own.id)))[-MAX_DESTROYED_IDS:]
        return replace(self, holder=holder, newest=newest, before=before, destroyed_ids=ids)

    def _with_newest(self, own: ClusterFingerprint, *, settled: bool) -> Fingerprints:
        newest = self.newest
        if newest is None or newest.destroyed:
            return replace(self, newest=own, before=None, turns=0)
        if not own.is_same_cluster(newest):
            return replace(self, newest=own, before=newest, turns=self.turns + 1)
        updated = replace(self, before=None, turns=0) if settled else self
        is_current = own.keys[0] in newest.keys and (own.nodes, own.id) == (newest.nodes, newest.id)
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
    return ClusterFingerprint(tuple(key_id.hex() for key_id in key_ids), nodes, config.cluster_id)


def find_name_collision(
    name: str, own: ClusterFingerprint, fingerprints: Fingerprints
) -> NameCollision | None:
    """Return the name collision if `fingerprints` includes a cluster other than `own`, and otherwise None."""
    for other in (fingerprints.newest, fingerprints.before):
        if other is not None and not other.destroyed and not own.is_same_cluster(other):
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
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return Fingerprints()
