"""Keeps one target's leg attached and in sync, by executing the steps that `leg_policy.decide` chooses.

Invariants:
- A leg executes one step at a time. A leg that waits does not block the other legs.
- A failed step is reported in `LegController.last_error` and retried with backoff.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from typing import Any

from agent.core.ids import Instant, later
from agent.system.blocking import Blocking
from recovery_kits.contract import CommandFailed
from recovery_kits.mirror.md.array import Array, ArrayState
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, read_leg
from recovery_kits.mirror.md.recognition import (
    Refused,
    require_room,
    require_same_sectors,
    same_leg,
    what_to_copy,
)
from recovery_kits.mirror.md.rejoin import FullCopy
from recovery_kits.mirror.md.superblock import NoLeg
from recovery_kits.mirror.nbd.negotiation import Session
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.relay.launcher import Relays
from recovery_kits.mirror.replication.in_sync_set import AgreedCopies
from recovery_kits.mirror.replication.lag import Lag
from recovery_kits.mirror.replication.leg_health import POLL_S, LegHealth
from recovery_kits.mirror.replication.leg_policy import (
    Facts,
    LegStep,
    Member,
    Retry,
    Usable,
    decide,
    member_of,
    patience_ms,
)
from recovery_kits.mirror.replication.link import Link
from recovery_kits.mirror.replication.resync_progress import FULL, UNION, Extents, Progress, Resync
from recovery_kits.mirror.replication.resync_queue import CopyQueue, Queued
from recovery_kits.mirror.replication.unsent import Unsent
from recovery_kits.mirror.spec import MirrorSpec

_CONNECT_S = 5.0  # The timeout for each address of a target.
_FAIL_S = 0.05
_SLOW_PAUSE_MS = 300_000  # The delay before a leg that was dropped as too slow is attached again.
_REACH_MS = (500, 1_000, 2_000, 5_000, 10_000)  # The backoff after a failed step.
_COPY_MS = (1_000, 10_000, 60_000, 300_000)  # The backoff after a target stalled during a resync.
_PROBE = (4_096, 4_096)  # The offset and length of the test write: the location of the md superblock.
_ADD_S = 60.0  # The timeout for md to add a leg. It does not include the resync.
_TROUBLES = (NbdError, CommandFailed, Refused, Queued, OSError)


@dataclass(frozen=True, kw_only=True)
class Hands:
    """The objects and callbacks that all leg controllers of one mirror share."""

    place: MirrorSpec
    array: Array
    copies: AgreedCopies
    read_local: Callable[[], Awaitable[Leg]]  # Reads this node's leg. Raises OSError or `Refused`.
    adding: asyncio.Lock  # md adds one leg at a time, and none while its bitmap is being replaced.
    queue: CopyQueue  # Only one leg is resynced at a time.
    unsent: Unsent
    disk_ms: Callable[[], int | None]  # The local disk's mean service time, or None if it is unknown.
    clock_ms: Callable[[], Instant]
    log: Callable[[str], None]
    relays: Relays  # Opens the connections that use TLS or async mode.


class LegController:
    """Attaches, monitors, reconnects and detaches one target's leg of the source's md array."""

    def __init__(self, node: str, hands: Hands) -> None:
        self.node, self._hands = node, hands
        self.link = Link(hands.place, node, hands.relays)
        self._lag = Lag(node, hands.place, hands.unsent)
        self.paused = False  # An operator has paused replication to this target.
        self.afresh = False  # The leg must be detached and attached again.
        self.full = False  # An operator has requested a full resync for the next attach.
        # Whether the replica belongs in the in-sync set. None until the first poll.
        self.whole: bool | None = None
        self.member = Member.ABSENT
        self.why = ""  # The error of the last step, or "" if the step succeeded.
        self.refused = False  # The target's disk was rejected. A retry fails until an operator intervenes.
        self.queued = False  # The leg waits for the resync of another target.
        self.progress: Progress | None = None
        self.last: Resync | None = None
        self._health = LegHealth(hands.place, hands.disk_ms)
        self._trying = Blocking(f"the leg of {node}", limit_s=_CONNECT_S, most=2)
        self._retry = Retry(*_REACH_MS)
        self._copy_again = Retry(*_COPY_MS)
        self._slot: int | None = None
        self._copy_kind = UNION  # The kind of the last resync that was started and not completed.

    def find(self) -> None:
        """Adopt the NBD device that a previous run of the agent connected, if there is one.

        Raises NbdError.
        """
        self.link.find()
        self.afresh = self.link.index is not None and self._lag.is_strange

    def look(self, state: ArrayState) -> None:
        """Update the leg's status, health and resync progress from md's `state` and the I/O counters."""
        md_member = state.member(self.link.device)
        status, now = member_of(md_member), self._hands.clock_ms()
        self._slot = md_member.slot if md_member is not None else self._slot
        if self.whole is None:
            self.whole = status is Member.IN_SYNC and self._hands.copies.listed(self.node)
        self.member = self._lag.look(status, now, counts=self.whole)
        if self.link.dead and self.member is not Member.ABSENT and self._lag.possible:
            self.afresh = True  # The relay has exited, and its unsent writes are lost.
        excluded = self._hands.copies.counted(self.node) is Usable.NO
        self._health.look(now, self.link, whole=self.member is Member.IN_SYNC, excluded=excluded)
        self._follow_copy(now, state)
        self._follow_queue()

    @property
    def slow_ms(self) -> int:
        """Return the mean service time of an in-sync target if the target is slow, or 0 otherwise."""
        return self._health.slow_ms

    async def step(self) -> bool:
        """Execute the next step that the policy chooses for this leg, and return whether anything changed."""
        match decide(self._facts(), self._health.dead_after_ms):
            case LegStep.REST:
                return False
            case LegStep.EXCLUDE:
                return self._count(whole=False)
            case LegStep.INCLUDE:
                return False if self.whole else await self._try(self._include)
            case LegStep.RECONNECT:
                return await self._try(self._reconnect)
            case LegStep.DETACH:
                if self.member is Member.COPYING and self._health.ms:
                    self._copy_again.failed(self._hands.clock_ms())
                detached = await self._try(self._detach)
                if detached and self._health.too_slow_ms:
                    self._hold_off()
                return detached
            case LegStep.ATTACH:
                self._health.too_slow_ms = 0
                return await self._try(self._attach)

    def _hold_off(self) -> None:
        """Delay the next attach of a leg that was dropped as too slow, and log the reason."""
        self._retry.hold(later(self._hands.clock_ms(), _SLOW_PAUSE_MS))
        retry = f"the source will try to attach it again after {_SLOW_PAUSE_MS // 60_000} min"
        self.why = f"the target took {self._health.too_slow_ms} ms per request; {retry}"
        self._hands.log(f"{self.node}: {self.why}")

    def _count(self, *, whole: bool) -> bool:
        """Set whether this replica belongs in the in-sync set, and return whether that is a change.

        `Source` collects this flag from all legs and proposes the resulting set to the voters.
        """
        changed, self.whole = self.whole is not whole, whole
        return changed

    def try_now(self) -> None:
        """Reset the backoff timers, so that the next attempt to connect or resync starts immediately."""
        self._retry.over()
        self._copy_again.over()

    def copy_afresh(self, *, full: bool) -> None:
        """Request that the leg is detached and attached again, with a full resync if `full` is set."""
        self.full, self._health.too_slow_ms = full, 0
        self.afresh = self.member is not Member.ABSENT
        self.try_now()

    def _facts(self) -> Facts:
        return Facts(
            member=self.member,
            counted=self._hands.copies.counted(self.node),
            connected=self.link.index is not None,
            link_dead=self.link.dead,
            troubled_ms=self._health.ms,
            slow=self._health.too_slow_ms > 0,
            paused=self.paused,
            afresh=self.afresh or self._hands.queue.gives_way(self.node),
            may_try=all(
                backoff.may_try(self._hands.clock_ms()) for backoff in (self._retry, self._copy_again)
            ),
        )

    def _follow_copy(self, now: Instant, state: ArrayState) -> None:
        if self.member is Member.COPYING:
            if self.progress is None:  # A previous agent started this resync; see `identify_running_resync`.
                extents = Extents(state.size_bytes)
                self.progress = Progress(FULL, extents, now, resumed=True, from_part=state.part)
            if state.sync_done_bytes is not None and state.sync_total_bytes:
                self.progress.update(now, state.part, state.sync_bytes_per_s or 0)
        elif self.member is Member.IN_SYNC and self.progress is not None:
            self.last, self.progress = self.progress.done(now), None
            self._copy_kind = UNION
            self._copy_again.over()
            self._hands.log(f"{self.node}: the resync is complete; {self.last.bytes} bytes were copied")

    async def identify_running_copy(self) -> None:
        """Determine the kind of a resync that a previous run of the agent started, and correct its progress.

        Such a resync is reported as a full resync until the leg's superblock shows that it is bitmap-based.
        """
        if (assumed := self.progress) is None:
            return
        try:
            leg, local = await self._hands.array.read_member(self.link.device), await self._own_leg()
        except OSError as error:
            self._hands.log(
                f"{self.node}: cannot determine the kind of the running resync, so it is shown as a full "
                f"resync: {error}"
            )
            return
        if self.progress is assumed and not leg.superblock.is_in_full_copy and local.bitmap is not None:
            extents = Extents(
                local.superblock.size_bytes, local.bitmap.dirty, local.bitmap.header.chunk_bytes
            )
            self.progress = Progress(UNION, extents, self._hands.clock_ms(), resumed=True)

    def _follow_queue(self) -> None:
        queue = self._hands.queue
        if self.member in {Member.IN_SYNC, Member.FAULTY} or self.paused:
            queue.leave(self.node)
        elif self.member is Member.COPYING and self.progress is not None:
            queue.found(self.node, full=self.progress.kind == FULL)
        if self.queued and queue.free:
            self.queued = False
            self._retry.over()

    async def _try(self, step: Callable[[], Awaitable[None]]) -> bool:
        try:
            await step()
        except _TROUBLES as error:
            reason = str(error) or f"the {step.__name__.strip('_')} step timed out"
            if reason != self.why:
                self._hands.log(f"{self.node}: {reason}")
            self.why, self.refused = reason, isinstance(error, Refused)
            self.queued = isinstance(error, Queued)
            if self.member is Member.ABSENT and not self.queued:
                self._hands.queue.leave(self.node)
            self._retry.failed(self._hands.clock_ms())
            return False
        self.why, self.refused, self.queued = "", False, False
        self._retry.over()
        return True

    async def _reconnect(self) -> None:
        """Replace the leg's dead connection over the target's next address, within the stall timeout.

        The new connection is used only if it leads to the same leg in the same state. Otherwise the leg is
        marked to be detached and attached again.
        """
        timeout_ms = patience_ms(self.member, self._hands.place.dead_after_ms)
        remaining_s = max(timeout_ms - self._health.ms, 100) / 1_000
        async with asyncio.timeout(remaining_s):
            # Only half of the time is spent on this address, because the target may have a third one.
            async with await self.link.open_other(limit_s=remaining_s / 2) as session:
                local, remote = await self._own_leg(), await read_leg(session.read)
                if mismatch := same_leg(local, remote, self._slot):
                    self.afresh = True
                    raise Refused(mismatch)
                await self.link.reconnect(session)
            await self._trying.do(self.link.probe)
        self._health.reconnected()
        self._hands.log(f"{self.node}: reconnected to the disk server at {self.link.address}")

    async def _detach(self) -> None:
        """Fail the leg in md, disconnect its NBD device and remove the leg from the array.

        The disconnect fails the requests that wait for this leg, and md continues with the other legs.
        """
        array, device, self.progress = self._hands.array, self.link.device, None
        failing = asyncio.ensure_future(array.fail(device))
        try:
            await asyncio.wait({failing}, timeout=_FAIL_S)  # md may block until the pending requests fail.
            await self.link.disconnect()
            await failing
        finally:
            failing.cancel()
        await array.remove(device)
        self._hands.queue.leave(self.node)
        self.link.find()
        self.afresh = False
        self._hands.log(f"{self.node}: the leg was detached from the array")

    async def _attach(self) -> None:
        """Connect to the target, validate its leg, and add the leg to the array to be resynced."""
        self.link.behind = self._lag.make_room()
        async with await self.link.open(limit_s=_CONNECT_S) as session:
            local, remote = await self._own_leg(), await read_leg(session.read)
            to_copy = self._lag.more(local, what_to_copy(local, remote, session.description))
            if self.full:
                to_copy = FullCopy("an operator requested it")
            if isinstance(to_copy, FullCopy):
                require_room(local, session.size_bytes)
                require_same_sectors(remote, await self._hands.array.sector_bytes(), session.sector_bytes)
            await self._probe(session)
            progress = self._plan_progress(local, remote, to_copy)
            self._hands.queue.take(self.node, full=progress.kind == FULL)
            await self._lag.connecting()
            await self.link.connect(session)
        self._health.attached()
        try:
            async with asyncio.timeout(_ADD_S), self._hands.adding:
                await self._answering(self._add(local, to_copy, progress))
        except BaseException:
            self.progress = None
            await self.link.disconnect()
            raise
        self.full = False
        await self._lag.attached()

    async def _own_leg(self) -> Leg:
        """Read the superblock and bitmap of this node's leg.

        `Refused` is converted to OSError. A problem with the local disk must not make the target's disk look
        rejected, because the operator would then be advised to wipe it.
        """
        try:
            return await self._hands.read_local()
        except Refused as error:
            raise OSError(f"{self._hands.place.node}: {error}") from error

    async def _probe(self, session: Session) -> None:
        """Test that the target's disk accepts writes.

        Once in the array, an unwritable disk would block all writes.
        """
        if self._hands.place.mode == "async":  # The relay would acknowledge the write before the disk does.
            return
        try:
            await session.rewrite(*_PROBE)
        except NbdError as error:
            raise NbdError(
                error.subject, f"a test write to the target's disk failed: {error.reason}", error.errno
            ) from error

    def _plan_progress(self, mine: Leg, found: Leg | NoLeg, what: Chunks | FullCopy) -> Progress:
        """Create the progress tracker for the resync that is about to start.

        md records a resumed full resync like a bitmap-based one, so from then on only this controller knows
        its kind.
        """
        size_bytes, now = mine.superblock.size_bytes, self._hands.clock_ms()
        if isinstance(what, FullCopy) or isinstance(found, NoLeg) or mine.bitmap is None:
            return Progress(FULL, Extents(size_bytes), now)
        resumed = found.superblock.is_recovering
        kind = FULL if found.superblock.is_in_full_copy else self._copy_kind if resumed else UNION
        return Progress(kind, Extents(size_bytes, what, mine.bitmap.header.chunk_bytes), now, resumed=resumed)

    async def _add(self, mine: Leg, what: Chunks | FullCopy, progress: Progress) -> None:
        array = self._hands.array
        await array.make_room(1 + len(self._hands.place.peers))
        self.progress, self._copy_kind = progress, progress.kind
        if isinstance(what, FullCopy):
            self._hands.log(f"{self.node}: starting a full resync: {what.reason}")
            await array.add(self.link.device)
            return
        if _bitmap_identity(await self._own_leg()) != _bitmap_identity(mine):
            raise OSError(errno.EAGAIN, "the mirror's bitmap was replaced while this leg was being attached")
        if progress.kind == FULL:
            self._hands.log(f"{self.node}: resuming the full resync at {progress.details()['percent']} %")
        await array.re_add(self.link.device, what)

    async def _include(self) -> None:
        """Bring the leg's bitmap up to date, then mark the replica for inclusion in the in-sync set.

        The target may take over as soon as it is in the set, so its bitmap must already record the chunks
        that other legs lack.
        """
        await self._hands.array.share_bitmap(self.link.device)
        self.whole = True

    async def _answering(self, work: Awaitable[None]) -> None:
        """Await `work`, and disconnect the leg if it stalls meanwhile.

        A leg that is being added can block writes too.
        """
        task = asyncio.ensure_future(work)
        try:
            while not task.done():
                await asyncio.wait({task}, timeout=POLL_S)
                if self._health.ms >= patience_ms(Member.COPYING, self._hands.place.dead_after_ms):
                    await self.link.disconnect()  # This makes md's operation fail with an error.
            await task
        finally:
            task.cancel()

    def details(self) -> dict[str, Any]:
        """Return this leg's status report, which is one entry of `legs` in the mirror kit's details."""
        copying = self.progress.details() if self.progress is not None else {}
        last = None if self.last is None else asdict(self.last)
        return {
            "node": self.node,
            "state": self._state(),
            "address": self.link.address if self.link.index is not None else "",
            "preferred_address": self.link.preferred_address,
            "stalled_ms": self._health.ms,
            "answer_ms": self._health.answer_ms,
            "slow_ms": self.slow_ms,
            "why": self.why or self._hands.copies.why,
            **(self._lag.details() if self.whole else {}),
            "last_resync": last,
            **copying,
        }

    def _state(self) -> str:
        if self.member is Member.ABSENT:
            if self.paused:
                return "paused"
            if self.refused or self.queued:
                return "refused" if self.refused else "queued"
            if self._health.too_slow_ms:
                return "slow"
            return "unreachable" if self.why else "dropped"
        if self._health.ms or self.member is Member.FAULTY:
            return "waiting"
        return "copying" if self.member is Member.COPYING else "in-sync"


def _bitmap_identity(leg: Leg) -> tuple[int, int] | None:
    """Return the values that change when a degraded array gets a new bitmap."""
    return None if leg.bitmap is None else (leg.bitmap.header.chunk_bytes, leg.bitmap.header.events_cleared)
