"""Looks after a mirror where it is in service: one keeper for each other node's leg, one word for all copies.

Keeps:
- the mirror's state is read from sysfs alone, so a disk or a node that doesn't answer stops nobody here;
- a running array that has no bitmap, after an interrupted renewal, gets a new one;
- no leg is without a keeper, or writes would wait for it for ever: that of a node which has left the
  hierarchy is detached as a paused one is.
"""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from agent.core.ids import Instant
from recovery_kits.contract import CommandFailed, Tools
from recovery_kits.mirror.local_replica import OwnCopy
from recovery_kits.mirror.md.array import Array, ArrayState
from recovery_kits.mirror.md.geometry import KIB, default_chunk_bytes
from recovery_kits.mirror.md.leg import Leg
from recovery_kits.mirror.nbd.devices import DeadLinks
from recovery_kits.mirror.nbd.io_stats import Pace, Stall, answers
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.operator_settings import OperatorSettings
from recovery_kits.mirror.relay.launcher import Relays
from recovery_kits.mirror.replication.in_sync_set import AgreedCopies
from recovery_kits.mirror.replication.leg_controller import Hands, LegController
from recovery_kits.mirror.replication.leg_health import LONGEST_GAP_MS, POLL_S
from recovery_kits.mirror.replication.link import former_peers
from recovery_kits.mirror.replication.resync_queue import CopyQueue
from recovery_kits.mirror.replication.unsent import Unsent
from recovery_kits.mirror.spec import MirrorSpec

_TRY_S = 2.0
HUNG_MS = 10_000  # a local disk that answers nothing for so long counts as failed


def clock_ms() -> Instant:
    """Milliseconds of CLOCK_MONOTONIC: they don't pass while the machine is suspended, nor do requests."""
    return Instant(time.monotonic_ns() // 1_000_000)


class Source:
    """The mirror, in service here."""

    def __init__(
        self,
        place: MirrorSpec,
        array: Array,
        tools: Tools,
        *,
        memory: OperatorSettings,
        own: OwnCopy,
        read_local: Callable[[], Awaitable[Leg]],
        resync_limit: int,
        chunk_kib: int | None = None,
        relays: Relays,
        unsent: Unsent,
    ) -> None:
        """Take `resync_limit` (bytes a second) and the bitmap's `chunk_kib` from the configuration."""
        self._place, self._array, self._tools, self._memory = place, array, tools, memory
        self._resync_limit, self._relays = resync_limit, relays
        self._chunk_kib = chunk_kib
        self.bitmap_lock = asyncio.Lock()  # held while a leg is added or the bitmap is replaced
        self._copies = AgreedCopies(tools.replicas, tools.log, self._stir)
        self._stirred = asyncio.Event()  # another one after each look and each agreement
        self._disk_pace = Pace(LONGEST_GAP_MS, place.slow_after_ms)
        hands = Hands(
            place=place,
            array=array,
            copies=self._copies,
            read_local=read_local,
            adding=self.bitmap_lock,
            queue=CopyQueue(),
            clock_ms=clock_ms,
            log=tools.log,
            relays=relays,
            unsent=unsent,
            disk_ms=self._disk_ms,
        )
        self.keepers: Mapping[str, LegController] = {node: LegController(node, hands) for node in place.peers}
        self._former = [LegController(node, hands) for node in former_peers(place)]
        self._disk_stall = Stall(LONGEST_GAP_MS)
        self._unanswered_ms = 0  # for how long the disk hasn't answered our own reading
        self._own = own
        self.state: ArrayState | None = None  # as it was seen last
        self.differ = ""  # not empty: the copies did when they were compared last, and what to do about it
        self._disk_name = place.disk_name
        self._untold = False  # the kernel doesn't tell how it is, and that was said
        self._looking = asyncio.Lock()

    async def attend(self) -> None:
        """Until cancelled; then everything is left as it is."""
        await self._array.thaw()  # an agent before this one may have ended while it added a leg
        await self._array.refuse_discards()  # or was of a version that didn't
        if not self._former:
            await self._make_room()
        await self.throttle()
        self.obey()
        with await DeadLinks.listen() as dead:
            for keeper in (*self.keepers.values(), *self._former):
                keeper.find()
            await self._look()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._copies.tell())
                group.create_task(self._hear(dead))
                group.create_task(self._watch())
                group.create_task(self._try_disk())
                group.create_task(self._maintain_bitmap())
                if self._place.mode == "async" or self._place.tls is not False:
                    group.create_task(self._relays.keep_ready(self._place.tag, self._tools.log))
                for keeper in self.keepers.values():
                    group.create_task(self._keep(keeper))
                    group.create_task(keeper.identify_running_copy())
                for keeper in self._former:
                    group.create_task(self._let_go(keeper))

    async def _make_room(self) -> None:
        """A place for each node's leg, and no more: md would keep notes for a node that has left for good."""
        try:
            await self._array.make_room(1 + len(self._place.peers))
        except (OSError, CommandFailed) as trouble:  # tried again before a leg is added
            self._tools.log(f"the mirror isn't made for {1 + len(self._place.peers)} copies: {trouble}")

    def obey(self) -> None:
        """Take over what an operator asks for now."""
        for node, keeper in self.keepers.items():
            paused = node in self._memory.now.paused
            if keeper.paused is not paused:
                keeper.paused = paused
                keeper.try_now()
        self._stir()

    @property
    def disk_stalled_ms(self) -> int:
        """For how long this node's disk has had something to answer and answered nothing."""
        return max(self._disk_stall.ms, self._unanswered_ms)

    def _disk_ms(self) -> int | None:
        """What this node's disk takes for an answer, or has kept one waiting; None: nobody knows."""
        mean = self._disk_pace.ms
        return None if mean is None else max(mean, self.disk_stalled_ms)

    @property
    def disk_slow(self) -> str:
        """That this node's disk is slow, or ""."""
        ms = self._disk_pace.slow_ms
        return f"{self._place.disk} takes {ms} ms for an answer" if ms else ""

    @property
    def targets_slow(self) -> str:
        """That other nodes' are, though this one's isn't, and what can be done; or ""."""
        tag, here_ms = self._place.tag, self._disk_pace.ms or 0
        return "; ".join(
            f"{node} takes {keeper.slow_ms} ms for an answer, here {here_ms}; without it: "
            f"kage mirror pause {tag} {node}"
            for node, keeper in self.keepers.items()
            if keeper.slow_ms
        )

    @property
    def resync_limit(self) -> int:
        """How much a resync copies in a second at most, in bytes; 0: no limit."""
        asked = self._memory.now.resync_limit
        return self._resync_limit if asked is None else asked

    async def throttle(self) -> None:
        """Tell md; raises OSError."""
        await self._array.set_speed_limit(self.resync_limit or None)

    def preferred_chunk_bytes(self, size_bytes: int) -> int:
        """Return the bitmap's chunk size as configured, or the default for a mirror of `size_bytes`."""
        return default_chunk_bytes(size_bytes) if self._chunk_kib is None else self._chunk_kib * KIB

    def bitmap_details(self) -> dict[str, Any] | None:
        """Return `bitmap` of the kit's details, or None before the array's state is known."""
        if self.state is None:
            return None
        preferred = self.preferred_chunk_bytes(self.state.size_bytes)
        return {"chunk_bytes": self.state.chunk_bytes, "preferred_chunk_bytes": preferred}

    def details(self) -> list[dict[str, Any]]:
        """The legs, for people."""
        return [
            {"lag_s": self._own.lacking_s(node), **keeper.details()} for node, keeper in self.keepers.items()
        ]

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            await self._look()

    async def _maintain_bitmap(self) -> None:
        """Create a bitmap whenever the array has none."""
        reported = ""
        while True:
            if self.state is not None and not self.state.chunk_bytes:
                try:
                    await self._restore_bitmap()
                except (OSError, CommandFailed) as error:
                    if str(error) != reported:
                        self._tools.log(f"the mirror has no bitmap, and creating one failed: {error}")
                    reported = str(error)
            await asyncio.sleep(_TRY_S)

    async def _restore_bitmap(self) -> None:
        async with self.bitmap_lock:
            state = await self._array.state()
            if state is not None and not state.chunk_bytes:
                await self._array.renew_bitmap(self.preferred_chunk_bytes(state.size_bytes))
                self._tools.log("the mirror had no bitmap; a new one was created")

    async def _try_disk(self) -> None:
        """Read from the disk now and then: a flush that hangs is in none of its counters."""
        while True:
            began = clock_ms()
            while not await self._answers():
                self._unanswered_ms = clock_ms() - began
                await asyncio.sleep(_TRY_S)
            self._unanswered_ms = 0
            await self._own.keep()
            await asyncio.sleep(_TRY_S)

    async def _answers(self) -> bool:
        try:
            await self._own.glance()
        except TimeoutError:
            return False
        except OSError:  # md is told the same, and acts on it
            pass
        return True

    async def _look(self) -> None:
        """At all of it, from sysfs. One look after the other: an older one must not replace a newer one."""
        async with self._looking:
            try:
                state = await self._array.state()
            except OSError as trouble:
                if trouble.errno not in {errno.ENOENT, errno.ENODEV} and not self._untold:
                    self._untold = True  # otherwise a leg goes at this moment
                    self._tools.log(f"the mirror's state is unknown: {trouble}")
                return
            self._untold = False
            if state is None or not state.is_started:
                return  # quick_check tells
            self.state = state
            seen, now = answers(self._disk_name), clock_ms()
            self._disk_stall.look(now, seen)
            self._disk_pace.look(now, seen)
            for keeper in (*self.keepers.values(), *self._former):
                keeper.look(state)
            self._say()
        self._stir()

    def _say(self) -> None:
        """Which copies are whole now."""
        if self.state is None:
            return
        whole = {keeper.node for keeper in self.keepers.values() if keeper.whole}
        local = self.state.member(self._disk_name)
        if local is not None and not local.faulty and not local.bad_blocks:
            whole.add(self._place.node)
        self._copies.whole(whole)

    async def _keep(self, keeper: LegController) -> None:
        """Step by step, whenever there is something new."""
        while True:
            await self._step(keeper)

    async def _let_go(self, keeper: LegController) -> None:
        """Of a node that has left the hierarchy."""
        keeper.paused = True
        while keeper.link.index is not None:
            await self._step(keeper)
        self._former.remove(keeper)
        if not self._former:
            await self._make_room()

    async def _step(self, keeper: LegController) -> None:
        stirred = self._stirred
        if await keeper.step():
            await self._look()  # what has come of it
        else:
            await stirred.wait()

    def _stir(self) -> None:
        """There is something new: whoever waits goes on."""
        self._stirred.set()
        self._stirred = asyncio.Event()

    async def _hear(self, dead: DeadLinks) -> None:
        while True:
            try:
                index = await dead.next()
            except NbdError as trouble:
                if trouble.errno != errno.ENOBUFS:
                    raise
                for keeper in self.keepers.values():
                    keeper.link.heard_all = False
                continue
            for keeper in self.keepers.values():
                if keeper.link.index == index:
                    keeper.link.dead = True
            await self._look()
