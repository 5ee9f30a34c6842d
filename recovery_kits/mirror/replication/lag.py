"""Tracks the lag of one async target, including the unsent writes that md's bitmap does not record.

In sync mode no relay holds acknowledged writes, so there is normally nothing to track.

Invariants:
- From before a leg is connected until its new relay's write record covers all that the target lacks, the
  target is marked as needing a full resync.
- When md completes a resync, the replica is in sync only after the relay has delivered every write that it
  had accepted by then.
"""

from pathlib import Path
from typing import Any

from agent.core.ids import Instant, later
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg
from recovery_kits.mirror.md.rejoin import FullResync
from recovery_kits.mirror.nbd.io_stats import IoCounters, StallTimer
from recovery_kits.mirror.relay.backlog import LagReport
from recovery_kits.mirror.replication.leg_health import MAX_POLL_GAP_MS
from recovery_kits.mirror.replication.leg_policy import MemberStatus
from recovery_kits.mirror.replication.unsent import UnsentWrites
from recovery_kits.mirror.spec import MirrorSpec

_MIN_SILENCE_MS = 5_000  # A relay reports four times per second, but a busy host can delay it.


class LagTracker:
    """Tracks the replication lag and the unsent writes of one target's leg in async mode."""

    def __init__(self, node: str, spec: MirrorSpec, unsent: UnsentWrites) -> None:
        self._node, self._unsent, self._is_async = node, unsent, spec.mode == "async"
        self._relay_directory: Path | None = None  # The directory of the relay that is being connected.
        self._report: LagReport | None = None
        self._complete_at: Instant | None = None  # When md was first seen to report the leg as in sync.
        self._silence = StallTimer(MAX_POLL_GAP_MS)
        self._max_silence_ms = max(spec.dead_after_ms, _MIN_SILENCE_MS)

    @property
    def is_relay_hung(self) -> bool:
        """Return whether the relay has stopped reporting. I/O counters miss a flush that waits for it."""
        return self._silence.stalled_ms >= self._max_silence_ms

    @property
    def may_have_unsent(self) -> bool:
        """Return whether the target may lack writes that a relay has already acknowledged to md."""
        return self._node in self._unsent

    @property
    def has_leftover_relay(self) -> bool:
        """Return whether the leg may still have an async relay although the mirror is now in sync mode."""
        return self.may_have_unsent and not self._is_async

    @property
    def needs_full_resync(self) -> bool:
        """Return whether it is unknown which writes the target lacks."""
        return self._unsent.unsent_regions(self._node) is None

    def update(self, member: MemberStatus, now: Instant, *, in_sync: bool) -> MemberStatus:
        """Read the relay's lag report, and return the leg's effective status, given md's status `member`.

        A leg that md reports as in sync is still treated as resyncing until the relay has delivered the
        resync's writes. `in_sync` says that the replica is already marked as in sync, which skips this check.
        """
        self._report = self._unsent.report(self._node)
        reported_at = now if self._report is None else self._report.at_ms
        self._silence.update(now, IoCounters(in_flight=int(reported_at < now), completed=reported_at))
        if member is not MemberStatus.IN_SYNC:
            self._complete_at = None
            return member
        self._complete_at = self._complete_at or now
        return (
            member
            if in_sync or not self.may_have_unsent or self._has_sent(self._complete_at)
            else MemberStatus.COPYING
        )

    def _has_sent(self, until: Instant) -> bool:
        """Return whether the target has confirmed every write that the relay accepted before `until`."""
        return self._report is not None and self._report.at_ms - self._report.lag_ms >= until

    def has_received(self, until: Instant) -> bool:
        """Return whether every write that was acknowledged up to `until` is durable on the target."""
        return not (self._is_async or self.may_have_unsent) or self._has_sent(later(until, 1))

    def is_delivered(self) -> bool:
        """Return whether the target has every write that a relay has acknowledged so far."""
        return self._unsent.unsent_regions(self._node) == []

    def add_unsent_chunks(self, local: Leg, to_copy: Chunks | FullResync) -> Chunks | FullResync:
        """Extend the chunks to resync, which come from the bitmaps, with the previous relay's unsent writes.

        Return a full resync if `to_copy` already is one, or if the unsent writes are unknown.
        """
        if isinstance(to_copy, FullResync):
            return to_copy
        assert local.bitmap  # Without a bitmap, `to_copy` would be a full resync.
        offset, chunk = local.superblock.data_offset_bytes, local.bitmap.header.chunk_bytes
        lacking = self._unsent.unsent_chunks(self._node, offset, chunk)
        return (
            FullResync("there is no record of which writes the target lacks")
            if lacking is None
            else to_copy | lacking
        )

    def create_relay_directory(self) -> Path | None:
        """Create the directory in which the next relay records its unsent writes. Raises OSError.

        Return the directory, or None in sync mode.
        """
        self._relay_directory = self._unsent.create_relay_directory(self._node) if self._is_async else None
        return self._relay_directory

    async def before_connect(self) -> None:
        """Record what an async target lacks if the attachment of its leg is interrupted.

        The new relay's write record starts empty. If the previous relay has lost writes, that record does not
        cover them, so the target is marked as needing a full resync.
        """
        if self._relay_directory is not None and self.is_delivered():
            await self._unsent.use_record(self._node, self._relay_directory)
        elif self._relay_directory is not None:
            await self._unsent.require_full_resync(self._node)

    async def after_attach(self) -> None:
        """Lift the full-resync mark, now that md is resyncing the chunks that the target lacked.

        From now on the relay's write record covers the unsent writes. In sync mode, the bitmaps alone are
        sufficient.
        """
        if self._relay_directory is not None:
            await self._unsent.use_record(self._node, self._relay_directory)
        else:
            await self._unsent.clear(self._node)

    def details(self) -> dict[str, Any]:
        """Return the lag fields for an in-sync leg's status, or {} if the relay has not reported."""
        if self._report is None:
            return {}
        return {"lag_bytes": self._report.lag_bytes, "lag_s": round(self._report.lag_ms / 1_000, 1)}
