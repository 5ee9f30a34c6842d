"""Keeps one other node's leg a copy: carries out what `legs.decide` says.

Keeps: one step at a time for a leg; whatever one leg waits for, the others go on. A step that fails is told
in `why` and taken again after a pause.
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

_CONNECT_S = 5.0  # for an address to answer
_FAIL_S = 0.05
_SLOW_PAUSE_MS = 300_000  # until a leg that was too slow is tried again
_REACH_MS = (500, 1_000, 2_000, 5_000, 10_000)  # pauses until it is tried to reach a node again
_COPY_MS = (1_000, 10_000, 60_000, 300_000)  # and to copy to one that fell silent under it
_PROBE = (4_096, 4_096)  # offset and length of what a disk must be able to write: its superblock's place
_ADD_S = 60.0  # for md to take a leg in; the copy itself comes after
_TROUBLES = (NbdError, CommandFailed, Refused, Queued, OSError)


@dataclass(frozen=True, kw_only=True)
class Hands:
    """What the keepers of a mirror's legs share."""

    place: MirrorSpec
    array: Array
    copies: AgreedCopies
    read_local: Callable[[], Awaitable[Leg]]  # this node's leg; raises OSError or Refused
    adding: asyncio.Lock  # md takes in one leg at a time, and none while its bitmap is replaced
    queue: CopyQueue  # and copies to one
    unsent: Unsent
    disk_ms: Callable[[], int | None]  # what this node's disk takes for an answer; None: nobody knows
    clock_ms: Callable[[], Instant]
    log: Callable[[str], None]
    relays: Relays  # that connections go through where they must


class LegController:
    """One node's leg."""

    def __init__(self, node: str, hands: Hands) -> None:
        self.node, self._hands = node, hands
        self.link = Link(hands.place, node, hands.relays)
        self._lag = Lag(node, hands.place, hands.unsent)
        self.paused = False  # an operator's wish
        self.afresh = False  # detach it, and attach it again
        self.full = False  # and then copy everything, for an operator
        self.whole: bool | None = None  # shall its copy count; None: as md says
        self.member = Member.ABSENT
        self.why = ""  # the last step failed
        self.refused = False  # and another try won't help before somebody has done something
        self.queued = False  # another node's leg is copied to first
        self.progress: Progress | None = None
        self.last: Resync | None = None
        self._health = LegHealth(hands.place, hands.disk_ms)
        self._trying = Blocking(f"the leg of {node}", limit_s=_CONNECT_S, most=2)
        self._retry = Retry(*_REACH_MS)
        self._copy_again = Retry(*_COPY_MS)
        self._slot: int | None = None
        self._copy_kind = UNION  # of the last copy that was started and not completed

    def find(self) -> None:
        """See what an agent before this one has connected; raises NbdError."""
        self.link.find()
        self.afresh = self.link.index is not None and self._lag.is_strange

    def look(self, state: ArrayState) -> None:
        """See what md says of the leg now, and for how long it hasn't answered."""
        found = state.member(self.link.device)
        said, now = member_of(found), self._hands.clock_ms()
        self._slot = found.slot if found is not None else self._slot
        if self.whole is None:
            self.whole = said is Member.IN_SYNC and self._hands.copies.listed(self.node)
        self.member = self._lag.look(said, now, counts=self.whole)
        if self.link.dead and self.member is not Member.ABSENT and self._lag.possible:
            self.afresh = True  # its relay has ended, and with it what was on its way
        excluded = self._hands.copies.counted(self.node) is Usable.NO
        self._health.look(now, self.link, whole=self.member is Member.IN_SYNC, excluded=excluded)
        self._follow_copy(now, state)
        self._follow_queue()

    @property
    def slow_ms(self) -> int:
        """How long a whole copy takes for an answer on average, if that is too long; else 0."""
        return self._health.slow_ms

    async def step(self) -> bool:
        """Do what comes next for it; whether that has changed anything."""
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
        """Don't take it back at once: it was too slow."""
        self._retry.hold(later(self._hands.clock_ms(), _SLOW_PAUSE_MS))
        again = f"it is tried again after {_SLOW_PAUSE_MS // 60_000} min"
        self.why = f"it took {self._health.too_slow_ms} ms for an answer; {again}"
        self._hands.log(f"{self.node}: {self.why}")

    def _count(self, *, whole: bool) -> bool:
        """Its copy shall count, or not; to have that agreed is the source's part, for all copies at once."""
        changed, self.whole = self.whole is not whole, whole
        return changed

    def try_now(self) -> None:
        """Something has changed: don't wait until the pause is over."""
        self._retry.over()
        self._copy_again.over()

    def copy_afresh(self, *, full: bool) -> None:
        """Detach it, and attach it again; by a full copy if so."""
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
            may_try=all(each.may_try(self._hands.clock_ms()) for each in (self._retry, self._copy_again)),
        )

    def _follow_copy(self, now: Instant, state: ArrayState) -> None:
        if self.member is Member.COPYING:
            if self.progress is None:  # started by an earlier agent; see `identify_running_copy`
                extents = Extents(state.size_bytes)
                self.progress = Progress(FULL, extents, now, resumed=True, from_part=state.part)
            if state.sync_done_bytes is not None and state.sync_total_bytes:
                self.progress.update(now, state.part, state.sync_bytes_per_s or 0)
        elif self.member is Member.IN_SYNC and self.progress is not None:
            self.last, self.progress = self.progress.done(now), None
            self._copy_kind = UNION
            self._copy_again.over()
            self._hands.log(f"{self.node} has a complete copy again: {self.last.bytes} bytes copied")

    async def identify_running_copy(self) -> None:
        """Correct the progress of a copy that an earlier agent started, if that copy is not a full one."""
        if (assumed := self.progress) is None:
            return
        try:
            leg, mine = await self._hands.array.read_member(self.link.device), await self._own_leg()
        except OSError as error:
            self._hands.log(
                f"{self.node}: the running copy is shown as a full one; its kind is unknown: {error}"
            )
            return
        if self.progress is assumed and not leg.superblock.is_in_full_copy and mine.bitmap is not None:
            extents = Extents(mine.superblock.size_bytes, mine.bitmap.dirty, mine.bitmap.header.chunk_bytes)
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
        except _TROUBLES as trouble:
            why = str(trouble) or f"{step.__name__.strip('_')}: it took too long"
            if why != self.why:
                self._hands.log(f"{self.node}: {why}")
            self.why, self.refused = why, isinstance(trouble, Refused)
            self.queued = isinstance(trouble, Queued)
            if self.member is Member.ABSENT and not self.queued:
                self._hands.queue.leave(self.node)
            self._retry.failed(self._hands.clock_ms())
            return False
        self.why, self.refused, self.queued = "", False, False
        self._retry.over()
        return True

    async def _reconnect(self) -> None:
        """Over the other address, within the time that is left."""
        patient_ms = patience_ms(self.member, self._hands.place.dead_after_ms)
        left_s = max(patient_ms - self._health.ms, 100) / 1_000
        async with asyncio.timeout(left_s):
            async with await self.link.open_other(limit_s=left_s / 2) as session:  # there may be a third
                mine, found = await self._own_leg(), await read_leg(session.read)
                if why := same_leg(mine, found, self._slot):
                    self.afresh = True
                    raise Refused(why)
                await self.link.reconnect(session)
            await self._trying.do(self.link.probe)
        self._health.reconnected()
        self._hands.log(f"{self.node}: connected again, by {self.link.address}")

    async def _detach(self) -> None:
        """What waits for it fails as the connection is taken away; md goes on with the others."""
        array, device, self.progress = self._hands.array, self.link.device, None
        failing = asyncio.ensure_future(array.fail(device))
        try:
            await asyncio.wait({failing}, timeout=_FAIL_S)  # it may itself wait for what waits
            await self.link.disconnect()
            await failing
        finally:
            failing.cancel()
        await array.remove(device)
        self._hands.queue.leave(self.node)
        self.link.find()
        self.afresh = False
        self._hands.log(f"{self.node}: its leg is detached")

    async def _attach(self) -> None:
        """Connect to the leg, look at it, and have md copy what it lacks."""
        self.link.behind = self._lag.make_room()
        async with await self.link.open(limit_s=_CONNECT_S) as session:
            mine, found = await self._own_leg(), await read_leg(session.read)
            what = self._lag.more(mine, what_to_copy(mine, found, session.description))
            if self.full:
                what = FullCopy("an operator wants it")
            if isinstance(what, FullCopy):
                require_room(mine, session.size_bytes)
                require_same_sectors(found, await self._hands.array.sector_bytes(), session.sector_bytes)
            await self._probe(session)
            progress = self._plan_progress(mine, found, what)
            self._hands.queue.take(self.node, full=progress.kind == FULL)
            await self._lag.connecting()
            await self.link.connect(session)
        self._health.attached()
        try:
            async with asyncio.timeout(_ADD_S), self._hands.adding:
                await self._answering(self._add(mine, what, progress))
        except BaseException:
            self.progress = None
            await self.link.disconnect()
            raise
        self.full = False
        await self._lag.attached()

    async def _own_leg(self) -> Leg:
        """This node's; whatever ails that disk, the other one isn't refused for it, nor to be wiped."""
        try:
            return await self._hands.read_local()
        except Refused as trouble:
            raise OSError(f"{self._hands.place.node}: {trouble}") from trouble

    async def _probe(self, session: Session) -> None:
        """A disk that takes no writes would hold up everybody's as soon as md has it."""
        if self._hands.place.mode == "async":  # its relay answers before the disk does
            return
        try:
            await session.rewrite(*_PROBE)
        except NbdError as error:
            raise NbdError(error.subject, f"its disk takes no write: {error.reason}", error.errno) from error

    def _plan_progress(self, mine: Leg, found: Leg | NoLeg, what: Chunks | FullCopy) -> Progress:
        """Describe the copy that is about to start.

        md records a resumed full copy like a union, so only this keeper knows its kind from then on.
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
            self._hands.log(f"{self.node}: everything is copied: {what.reason}")
            await array.add(self.link.device)
            return
        if _bitmap_identity(await self._own_leg()) != _bitmap_identity(mine):
            raise OSError(errno.EAGAIN, "the mirror's bitmap was replaced while this leg was being attached")
        if progress.kind == FULL:
            self._hands.log(f"{self.node}: the full copy resumes at {progress.details()['percent']} %")
        await array.re_add(self.link.device, what)

    async def _include(self) -> None:
        """Its node may take over from the moment that its copy counts: it must know what others lack."""
        await self._hands.array.share_bitmap(self.link.device)
        self.whole = True

    async def _answering(self, work: Awaitable[None]) -> None:
        """Do it as long as the leg answers: a leg that is being added can hold writes up, too."""
        task = asyncio.ensure_future(work)
        try:
            while not task.done():
                await asyncio.wait({task}, timeout=POLL_S)
                if self._health.ms >= patience_ms(Member.COPYING, self._hands.place.dead_after_ms):
                    await self.link.disconnect()  # then md's part fails, and says so
            await task
        finally:
            task.cancel()

    def details(self) -> dict[str, Any]:
        """One of `legs` in the kit's details."""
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
