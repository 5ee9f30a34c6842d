"""The interface of an arbiter: an external store that casts one quorum vote in addition to the nodes' votes.

Invariants:
- An arbiter holds one record per hierarchy and updates it only by compare-and-swap. Of several writers that
  have read the same version, exactly one succeeds.
- Reads are strongly consistent: a read reflects every write that was acknowledged before it.
- Every call ends within a bounded time, and no write is retried.
- An arbiter uses no timestamps. To establish that a record has been unchanged for some time, the caller reads
  it twice and measures the interval with its own clock.

A write that timed out may still be applied at any later time. This is safe because the write is conditional
and can replace only the version that its writer had read.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import NewType, Protocol

from agent.arbiters.cluster_identity import ClusterFingerprint, Fingerprints
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Maintenance, Register
from agent.core.model import FIRST_VOTERS, VoterList
from recovery_kits.contract import Finding

Version = NewType("Version", str)  # The opaque version of a stored record. Only equality is meaningful.


@dataclass(frozen=True, kw_only=True)
class Record:
    """The arbiter's stored state for one hierarchy: its vote, and the latest ownership register of the
    writer.
    """

    register: Register
    voted_for: NodeId | None  # None means that the vote has been released.
    term: int  # The term of the vote.
    # Unique to each write, including renewals. It reveals that a record has changed, and lets a writer
    # recognize its own write after a lost reply.
    nonce: str
    # How long after requesting the vote its holder may run resources under it. 0 means unspecified.
    runs_ms: int = 0
    # True if `runs_ms` is longer than a peer's grant, which requires a newer document format.
    long: bool = False
    # The maintenance state, for a node that was down when the maintenance began.
    maintenance: Maintenance | None = None
    voter_list: VoterList = FIRST_VOTERS  # The voter list that the writer uses.


class ArbiterError(Exception):
    """The base class of errors after which the arbiter's vote is unknown."""


class ArbiterUnavailableError(ArbiterError):
    """The arbiter is temporarily unavailable because of a timeout, throttling or an AWS failure. Retry
    later.
    """


class ArbiterRefusedError(ArbiterError):
    """The arbiter cannot be used until an operator acts.

    Typical causes are a missing permission, a missing table or bucket, and an unreadable record.
    """

    def __init__(self, text: str, remedy: str) -> None:
        super().__init__(f"{text} ({remedy})")
        self.text, self.remedy = text, remedy  # `remedy` is the action that the operator should take.


class ForeignClusterError(ArbiterRefusedError):
    """The arbiter's records belong to another cluster that has the same name."""

    def __init__(self, location: str, evidence: str) -> None:
        super().__init__(
            f"{location} belongs to another cluster with the same name ({evidence})",
            "if that cluster is in use, give this one another name. If it no longer exists, delete its "
            "records, as `kage aws teardown` does. If it is this cluster, restore its cluster.id",
        )


class WriteConflictError(Exception):
    """A conditional write was rejected because the arbiter holds a different version than the writer
    expected.
    """

    def __init__(self, record: Record | None, version: Version | None) -> None:
        held = (
            f"term {record.term} with a vote for {record.voted_for or 'no node'}" if record else "no record"
        )
        super().__init__(f"another node wrote to the arbiter first: the arbiter now holds {held}")
        self.record, self.version = (
            record,
            version,
        )  # The current contents, or None if the record was deleted.


class Arbiter(Protocol):
    """An external store that casts one quorum vote for each hierarchy. Calls may run concurrently.

    Unless documented otherwise, a call can raise `ArbiterUnavailableError` or `ArbiterRefusedError`.
    """

    cluster_id: str  # The active `cluster.id`, or "". A record with another ID raises `ForeignClusterError`.

    async def read(self, hierarchy: HierarchyId) -> tuple[Record, Version] | None:
        """Return the hierarchy's record and its version, or None if there is no record yet."""

    async def write(self, hierarchy: HierarchyId, record: Record, expected: Version | None) -> Version:
        """Store `record` if the current version is `expected`, and return the new version.

        With `expected=None`, the write succeeds only if there is no record yet. Raise `WriteConflictError` if
        the condition fails.

        If the write gets no response, the record is read back within the same timeout.
        `ArbiterUnavailableError` therefore means that the write is not confirmed, but may have been applied
        or may be applied later.
        """

    async def validate(self) -> list[Finding]:
        """Check that the arbiter is reachable, permits access and enforces write conditions, and return any
        problems.

        This method does not touch any hierarchy's record and does not raise.
        """

    async def require_own(
        self, own: ClusterFingerprint, hierarchies: Collection[HierarchyId], nodes: Collection[NodeId]
    ) -> ClusterFingerprint | None:
        """Raise `ForeignClusterError` if another cluster than `own` holds the name or a hierarchy's record.

        `nodes` are the cluster's present and former nodes. Return the holder, if one is recorded.
        """

    async def read_fingerprints(self) -> tuple[Fingerprints, Version | None]:
        """Return the fingerprints that clusters with this name have stored in the arbiter, and their version.

        The version is None if no fingerprint document exists yet.
        """

    async def write_fingerprints(self, fingerprints: Fingerprints, expected: Version | None) -> None:
        """Store the cluster fingerprints if their current version is `expected`. Otherwise, do nothing."""

    async def warm_up(self) -> None:
        """Load the store's client in advance, so that the first time-critical call is fast."""

    def close(self) -> None:
        """Release the arbiter's threads and connections."""
