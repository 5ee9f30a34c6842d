"""Report types for mirrors (replicated resources): the details from each node's kit, and the combined view.

`Kit.details` returns a JSON object in the format of `MirrorDetails`. Every top-level key is optional and
unknown keys are ignored, so that details from other versions and from third-party kits are shown as far as
they are understood.
"""

import msgspec

from agent.decoding import decode_json


class ResyncDetails(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics of the last completed resync of a replica."""

    kind: str  # "union" (of the blocks that either side marked as changed) | "full"
    bytes: int = 0
    seconds: float = 0.0
    # The resync continued an earlier one; `bytes` and `seconds` cover only the last part.
    resumed: bool = False


LEG_STATES = (  # States of a target replica, as seen by the source.
    *("in-sync", "copying", "queued", "waiting"),
    *("dropped", "paused", "slow", "unreachable", "refused"),
)


class LegDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The replication state of one mirror leg (a target node's replica), as seen by the source."""

    node: str
    state: str  # One of `LEG_STATES`.
    percent: float | None = None  # Progress of the running resync.
    bytes_left: int | None = None
    rate_bytes_per_s: float | None = None
    seconds_left: float | None = None
    lag_bytes: int | None = None  # Data missing on the target. If None, `bytes_left` applies.
    # Time for which the replica has been incomplete. For an in-sync replica in async mode, the replication
    # lag.
    lag_s: float | None = None
    address: str = ""  # The address that replication currently uses.
    # The address on the comm path configured for replication. Empty if the kit does not report it.
    preferred_address: str = ""
    stalled_ms: int = 0  # Time for which writes have been waiting for this target.
    answer_ms: int | None = None  # Average response time of the target. None if no request was sent.
    slow_ms: int = 0  # The average response time if the target is considered slow, otherwise 0.
    why: str = ""  # The reason for an unhealthy state.
    last_resync: ResyncDetails | None = None

    @property
    def lacks_bytes(self) -> int | None:
        """Return the number of bytes of the source's data that the target is missing, or None if unknown."""
        if self.state == "in-sync":
            return self.lag_bytes or 0
        return self.bytes_left if self.lag_bytes is None else self.lag_bytes


class DiskDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the local disk that backs a mirror on one node."""

    path: str = ""
    size_bytes: int | None = None  # Space available for a replica and its header. None if unknown.
    state: str = ""  # "ok", "partial", "blank", "foreign", "failed", …
    percent: float | None = None  # Completeness of a partial replica, as recorded on the disk itself.
    why: str = ""
    converted: bool = False  # The disk holds a replica that `convert` created from a filesystem.
    filesystem: str = ""  # "ext4" or "xfs" if the disk holds such a filesystem instead of a replica.
    volume: str = ""  # The ID of the EBS volume, if the disk is one.


class BitmapDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The write-intent bitmap of a running mirror."""

    chunk_bytes: int = 0  # 0 if the mirror currently has no bitmap.
    preferred_chunk_bytes: int = 0  # The chunk size that `rebuild-bitmap` would set.
    fine: bool | None = None  # Whether the bitmap is a fine one. None if that is unknown.
    wrapped: bool = False  # The array runs on the devices that can keep pages of a fine bitmap in RAM.
    hot_bytes: int = 0  # The data that the pages in RAM cover, which a crash of the source would resync.
    why: str = ""  # The reason why the last attempt to move pages has failed.
    crash_resync_bytes: int | None = None  # The size of the resync if the source crashed now, if it is known.


class JobDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the most recent background job that an operator started on a mirror."""

    verb: str  # "create", "verify", …
    state: str  # "running" | "done" | "failed"
    percent: float | None = None
    text: str = ""  # The job's result or error message.


class MirrorDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The details that the recovery kit on one node reports about a mirror."""

    role: str = "none"  # "source" | "target" | "none"
    mode: str = ""  # "sync" | "async"
    # All replication traffic is encrypted. None if that is unknown.
    encrypted: bool | None = None
    size_bytes: int | None = None
    resync_limit_bytes_per_s: int | None = None  # 0 means unlimited.
    legs: list[LegDetails] = msgspec.field(default_factory=list)  # Reported by the source.
    disk: DiskDetails = DiskDetails()
    job: JobDetails | None = None
    bitmap: BitmapDetails | None = None  # Reported by the source.
    fast_resync: bool = False  # The value of the mirror's parameter, which has no effect.
    can_record: bool | None = None  # Always None, and kept for scripts.
    outdated_server: bool = False  # Always false, and kept for scripts.
    attach_ms: int | None = None  # How long the source's planned start waited for the targets, if it did.
    # How much of a new mirror's unused space is identical on all replicas. None once all of it is.
    equalized_percent: float | None = None


class ReplicationView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the replication to one target, judged from the evidence of both of its ends."""

    state: str  # One of `LEG_STATES`, or "async" | "stalled" | "connecting" | "no-response"
    tone: str  # "ok" | "busy" | "warning" | "failed" | "unknown"


class MirrorOnNode(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one mirror on one node, from the cluster's state and the node's recovery kit."""

    standing: str  # The node's status: "self" | "alive" | "lost" | "left" | "never-heard"
    in_sync: bool  # The register lists this replica as holding every acknowledged write.
    # Unreachable nodes that may have continued writing without this replica, unknown to the reporting node.
    may_lack_writes_of: list[str] = []
    holds: str = "unknown"  # The contents of the node's disk; see `agent.api.reports.CopyView`.
    as_of_time: float | None = None
    details: MirrorDetails | None = None
    trouble: str = ""  # The reason why `details` is unavailable.
    replication: ReplicationView | None = None  # None unless the source reports this node as a target.
    may_lag: bool = (
        False  # The node is an asynchronous target, which lacks the latest writes even if `in_sync`.
    )


class MirrorReport(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster-wide status of one mirror (replicated resource)."""

    tag: str
    kit: str
    hierarchy: str
    owner: str | None
    in_service: bool
    # Nodes whose replicas hold every acknowledged write. Empty until the first is in sync.
    in_sync: list[str]
    nodes: dict[str, MirrorOnNode]  # In priority order.
    remarks: list[str] = msgspec.field(default_factory=list)  # Warnings, with suggested fixes.

    def leg(self, node: str) -> LegDetails | None:
        """Return the state of the replica on `node` as the mirror's source reports it, or None."""
        source = self.nodes.get(self.owner or "")
        legs = source.details.legs if source is not None and source.details is not None else []
        return next((leg for leg in legs if leg.node == node), None)


def read_details(text: str) -> MirrorDetails:
    """Parse the JSON details that a mirror's kit reported. Raise `ValueError` if they are malformed."""
    try:
        return decode_json(text, type=MirrorDetails)
    except msgspec.DecodeError as error:
        raise ValueError(
            f"the recovery kit returned details that this version cannot parse: {error}"
        ) from error
