"""A mirror's md array that can have a fine bitmap, in which case it runs on wrappers."""

import asyncio
import errno
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from agent.system.blocking import BlockingRunner
from recovery_kits.contract import Tools
from recovery_kits.mirror.fine.table import PAGE, Header, open_device
from recovery_kits.mirror.fine.wrappers import Wrappers
from recovery_kits.mirror.md import geometry
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.bitmap import HEADER_BYTES, new_header, with_events
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.leg import Leg, Read
from recovery_kits.mirror.md.superblock import SECTOR, SUPERBLOCK_AT, NoLeg
from recovery_kits.mirror.md.sysfs import ArrayState, MemberState, kernel_name
from recovery_kits.mirror.spec import MirrorSpec

_NEVER_OUT_OF_DATE = 1 << 62  # an event counter
_BUSY_TRIES, _BUSY_PAUSE_S = 50, 0.1


class FineArray(Array):
    """An `Array` that keeps the kind of bitmap that it has, and can change it.

    The local leg is wrapped if the array is assembled with a fine bitmap, and the other legs if the local one
    is. md cannot exchange its only readable leg, so a change of the kind leaves the wrappers as they are.
    """

    def __init__(self, spec: MirrorSpec, tools: Tools, blocking: BlockingRunner) -> None:
        super().__init__(spec.device, spec.uuid, spec.leg, run=tools.run, blocking=blocking)
        self.wrappers, self._log = Wrappers(spec, tools.run), tools.log
        self.placement_lock = asyncio.Lock()  # held while pages are placed or the bitmap is replaced
        # Each leg since the assembly has a file here, named after its UUID, with the bits of its last resync.
        self._members = self.wrappers.directory / "members"

    async def create(self, *, chunk_bytes: int | None = None, **options: Any) -> None:
        """Create the array. It gets a fine bitmap unless `chunk_bytes` is given."""
        is_new = isinstance(await self._read_metadata(Path(self.disk)), NoLeg)
        await super().create(chunk_bytes=chunk_bytes, **options)
        if is_new and chunk_bytes is None:
            size_bytes = (await self._sysfs_reader.run(self._running)).size_bytes
            await self.change_bitmap(geometry.fine_chunk_bytes(size_bytes), fine=True)

    async def read_header(self) -> Header:
        """Return the copy of the header for a hot first page. It is empty if there is no fine bitmap."""
        state = await self._sysfs_reader.run(self._running)
        if not state.is_fine:
            return Header(0, b"")
        content = (await self._reader(self.disk)(state.bitmap_at_bytes, PAGE))[:HEADER_BYTES]
        return Header(state.bitmap_at_bytes // PAGE, with_events(content, _NEVER_OUT_OF_DATE))

    def without_hot_pages(self, running: Leg, returning: Leg | NoLeg) -> Leg | NoLeg:
        """Drop the bits of a leg that has left this very wrapped array as a target, and was not used since.

        md has marked everything that such a leg lacks, so the ones of its hot pages need no resync.

        After an interrupted resync, the leg keeps the bits of that resync from its checkpoint onwards. md
        would lose the mark of a half-copied chunk if its resync thread saw the leg's failure before the
        request to abort, which raid1_error in the kernel's drivers/md/raid1.c makes a moment later.
        """
        if isinstance(returning, NoLeg) or returning.bitmap is None:
            return returning
        ours, theirs = running.superblock, returning.superblock
        if not theirs.write_mostly or theirs.device_in_slot(ours.slot) != ours.number:
            return returning
        try:
            planned = (self._members / str(theirs.device_uuid)).read_bytes()
        except OSError:
            return returning
        bits = 0
        if theirs.recovered_bytes is not None:
            if not planned:  # Release 0.5.0 has added the leg.
                return returning
            checkpoint = theirs.recovered_bytes // returning.bitmap.header.chunk_bytes
            bits = returning.bitmap.dirty.bits & (
                int.from_bytes(planned, "little") >> checkpoint << checkpoint
            )
        return replace(returning, bitmap=replace(returning.bitmap, dirty=Chunks(bits=bits)))

    async def re_add(self, device: str, chunks: Chunks) -> MemberState:
        """Re-add a returning leg, and record that it is a member."""
        member = await super().re_add(device, chunks)
        await self._record_member(device, chunks)
        return member

    async def add(self, device: str) -> MemberState:
        """Add a new leg, and record that it is a member."""
        member = await super().add(device)
        await self._record_member(device, Chunks())  # md/resume.py derives the rest of a full resync.
        return member

    async def remove(self, device: str) -> None:
        """Remove a faulty leg from the array, and then its wrapper."""
        await super().remove(device)
        await self.wrappers.remove(device)

    async def stop(self) -> None:
        """Stop the array, and replace the ones on its legs, so that the next start need not resync them."""
        if not (legs := self.wrappers.legs()):
            await super().stop()
            return
        await self.wrappers.resume_abandoned()
        with self.wrappers.pin(legs):
            working = working_legs(await self.state())
            await super().stop()
            await asyncio.gather(*map(self._write_back, working))
        for leg in legs:
            try:
                await self.wrappers.remove(leg)
            except OSError as error:  # The array has stopped, and the kernel removes the wrapper later.
                self._log(str(error))

    async def set_raid_disks(self, legs: int) -> None:
        """Set the number of slots. A further slot requires a new fine bitmap (see `__init__.py`)."""
        state = await self._sysfs_reader.run(self._running)
        if state.is_fine and state.raid_disks < legs:
            await self.renew_bitmap()
        await super().set_raid_disks(legs)

    async def grow(self, chunk_bytes: int | None = None) -> None:
        """Grow the wrappers, make room for a larger fine bitmap, and grow the array."""
        state = await self._sysfs_reader.run(self._running)
        async with self._all_cold() as legs:
            for leg in legs:
                await self.wrappers.follow_growth(leg)
        if state.is_fine:
            await self.stop_sweep()
            size_bytes = await self.max_size_bytes()
            chunk_bytes = await self._fitting_chunk_bytes(chunk_bytes or state.chunk_bytes, size_bytes)
            await self._replace_bitmap(chunk_bytes, size_bytes)
        await super().grow(chunk_bytes)

    async def change_bitmap(self, chunk_bytes: int, *, fine: bool) -> None:
        """Replace the bitmap with one of the given kind. Any absent leg will need a full resync."""
        await self.stop_sweep()
        await self._replace_bitmap(
            chunk_bytes, (await self._sysfs_reader.run(self._running)).size_bytes, fine
        )

    async def min_chunk_bytes(self, size_bytes: int, *, fine: bool | None = None) -> int:
        """Return the smallest chunk size for `size_bytes` with the current or the given kind of bitmap."""
        if await self.has_fine_layout() if fine is None else fine:
            return geometry.min_chunk_bytes(size_bytes, geometry.FINE_SPACE_BYTES)
        return geometry.min_chunk_bytes(size_bytes, await super()._bitmap_space_bytes())

    async def has_fine_layout(self) -> bool:
        """Return whether the bitmap is fine, or was before a replacement that has been interrupted."""
        return geometry.is_fine_position((await self._read_local_leg()).superblock.last_bitmap_at_bytes)

    async def _bitmap_space_bytes(self) -> int:
        state = await self._sysfs_reader.run(self._running)
        return (
            geometry.FINE_END - state.bitmap_at_bytes
            if state.is_fine
            else await super()._bitmap_space_bytes()
        )

    async def _replace_bitmap(self, chunk_bytes: int, size_bytes: int, fine: bool | None = None) -> None:
        if fine := await self.has_fine_layout() if fine is None else fine:
            await self._require_room(chunk_bytes, size_bytes)
        async with self._all_cold():
            create = self._create_fine_bitmap if fine else self._create_bitmap
            await self._recreate_bitmap(create, chunk_bytes, size_bytes)

    async def _require_room(self, chunk_bytes: int, size_bytes: int) -> None:
        """Raise OSError if a leg uses the space of the fine bitmap in another way."""
        start = geometry.fine_position(size_bytes, chunk_bytes)
        for name in working_legs(await self.state()):
            leg = (await self.read_member(name)).superblock
            if start - PAGE < leg.bad_block_log_at_bytes < geometry.FINE_END or (
                leg.data_offset_bytes < geometry.FINE_END or not geometry.is_fine_position(start)
            ):
                raise self._error(f"{name} has no room for a fine bitmap with chunks of {chunk_bytes} bytes")

    async def _create_fine_bitmap(self, chunk_bytes: int, size_bytes: int) -> None:
        """Make md load a header that is out of date, so that md itself sets and writes every bit."""
        start, state = (
            geometry.fine_position(size_bytes, chunk_bytes),
            await self._sysfs_reader.run(self._running),
        )
        header = new_header(self.uuid, state.size_bytes, chunk_bytes, geometry.FINE_END - start)

        def write_header(name: str) -> None:
            with open_device(f"/dev/{name}") as leg:
                leg.write(start, header.ljust(PAGE, b"\xff"))

        for name in working_legs(state):
            await self._blocking.run(partial(write_header, name))
        location = f"+{(start - SUPERBLOCK_AT) // SECTOR}"
        try:
            await self._write_when_idle("bitmap/location", location)
        except FileNotFoundError:
            # Some kernels from 6.18 to 7.0, and their backports, drop the attribute when mdadm removes the
            # bitmap. It returns with any bitmap, and stays if that one is removed through the attribute.
            coarse = max(
                geometry.default_chunk_bytes(size_bytes), await self.min_chunk_bytes(size_bytes, fine=False)
            )
            await self._create_bitmap(coarse, size_bytes)
            await self._write_when_idle("bitmap/location", "none")
            await self._write_when_idle("bitmap/location", location)

    async def _write_when_idle(self, attribute: str, value: str) -> None:
        for _ in range(_BUSY_TRIES):
            try:
                await self._write(attribute, value)
            except OSError as error:
                if error.errno != errno.EBUSY:
                    raise
                await asyncio.sleep(_BUSY_PAUSE_S)
            else:
                return
        await self._write(attribute, value)

    @asynccontextmanager
    async def _all_cold(self) -> AsyncIterator[list[str]]:
        """Keep every page on the legs during the block, and provide the working legs that have a wrapper."""
        async with self.placement_lock:
            legs = working_legs(await self.state()) if self._is_wrapped else []
            for leg in legs:
                await self.wrappers.place(leg, frozenset(), await self.read_header())
            yield legs

    @asynccontextmanager
    async def _as_member(self, path: str) -> AsyncIterator[str]:
        wrapper = None
        if path != self.disk:
            wrapper = await self.wrappers.create(kernel_name(path)) if self._is_wrapped else None
        elif await self.has_fine_layout():
            shutil.rmtree(self._members, ignore_errors=True)
            try:
                wrapper = await self.wrappers.create(kernel_name(path))
            except OSError as error:
                self._log(f"the bitmap's busy pages stay on disk, which slows down scattered writes: {error}")
        with wrapper or nullcontext():
            yield path if wrapper is None else wrapper.name

    def _reader(self, path: str) -> Read:
        return self.wrappers.reader(path, self._blocking)

    @property
    def _is_wrapped(self) -> bool:
        return self.wrappers.is_wrapped(self.disk)

    async def _record_member(self, device: str, planned: Chunks) -> None:
        if self._is_wrapped:
            with suppress(OSError):  # Without the record, the leg's next resync is only larger.
                self._members.mkdir(exist_ok=True)
                record = self._members / str((await self.read_member(device)).superblock.device_uuid)
                record.write_bytes(planned.bits.to_bytes(planned.bits.bit_length() // 8 + 1, "little"))

    async def _write_back(self, leg: str) -> None:
        try:
            await self.wrappers.write_back(leg)
        except OSError as error:
            self._log(f"cannot write the bitmap's busy pages to {leg}, so its next resync is larger: {error}")


def working_legs(state: ArrayState | None) -> list[str]:
    """Return the kernel names of the legs to which md writes.

    The local leg comes last. If its header were newer than that of the target that takes over after a crash,
    it would need a full resync.
    """
    members = sorted(state.members, key=lambda member: not member.write_mostly) if state else []
    return [member.name for member in members if not member.faulty]
