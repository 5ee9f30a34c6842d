"""One mirror's md array on this node: this node's leg, and the others' behind nbd devices.

Invariants:
- nothing is assembled by scanning: a device and the array's uuid are always given, and what is on the
  device is looked at first;
- a returning leg is added only while md may not copy, after the bits of all that it needs are set in the
  running bitmap and were read back from the disk: md looks at its own bits once, when the copy begins;
- before a leg is copied to in full the array gets a new bitmap, so that no older leg is ever taken for
  one that this bitmap still describes (see rejoin.py);
- a bitmap is removed only after its replacement is known to fit on every leg;
- every method is idempotent and may be cut short.

All methods raise OSError, with a strerror, when the kernel or a disk refuses or doesn't answer, and
CommandFailed when mdadm fails. Other nodes' legs are named by their block devices: "nbd0".
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import UUID, uuid5

from agent.system.blocking import Blocking
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.mirror.md.bitmap import Bitmap
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.geometry import (
    GIB,
    KIB,
    MAX_CHUNK_BYTES,
    clear_delay_s,
    default_chunk_bytes,
    min_chunk_bytes,
)
from recovery_kits.mirror.md.leg import DeviceReader, Leg, read_leg
from recovery_kits.mirror.md.resume import mark_resumable, uncopied_chunks
from recovery_kits.mirror.md.superblock import SECTOR, Instead, NoLeg
from recovery_kits.mirror.md.sysfs import (
    CHECK,
    FROZEN,
    IDLE,
    SYS_BLOCK,
    WRITE_LIMIT,
    ArrayState,
    MemberState,
    device_sector_bytes,
    device_size_bytes,
    find,
    read_state,
)

__all__ = ["Array", "ArrayState", "MemberState", "array_uuid"]

_OURS = UUID("a3b5f0a4-6d0c-5d0e-8c55-6e1d5b9a2f10")
_MDADM = {"MDADM_NO_UDEV": "1"}
_NO_CONFIG = "--config=none"
_NAME_LIMIT = 32  # bytes, of md's
_BUSY_TRIES, _BUSY_PAUSE_S = 50, 0.1
_SETTLE_TRIES, _SETTLE_PAUSE_S = 50, 0.02
_RENEWALS, _BITMAP_TRIES = 3, 10
_MAX_SPEED_KIB = 2**31 - 1  # the largest limit that md can store; its default, "system", is 200 MB/s
_NO_RESYNC = "none"  # of `resync_start`
_LOOK_S = 10.0  # it takes milliseconds


def array_uuid(cluster: str, tag: str) -> UUID:
    """The uuid of a mirror's array: the same on all nodes, another for every mirror."""
    return uuid5(_OURS, f"{cluster}/{tag}")


class Array:
    """The array of one mirror, which may run or not."""

    def __init__(
        self, device: str, uuid: UUID, disk: str, *, run: Run, blocking: Blocking, sys_block: Path = SYS_BLOCK
    ) -> None:
        """`device` is what it appears as, "/dev/md/r0"; `disk` is this node's leg.

        The attribute `disk` may be assigned later: it is read at each use.

        `blocking` is for what a disk can hold up: changes, too. The state is told beside it.
        """
        self.device, self.uuid, self.disk = device, uuid, disk
        self._run, self._blocking, self._sys_block = run, blocking, sys_block
        self._looking = Blocking(f"{device} in sysfs", limit_s=_LOOK_S)

    async def state(self) -> ArrayState | None:
        """What the kernel says; None when it doesn't run. Never touches a disk."""
        return await self._looking.do(self._read)

    def size_bytes(self) -> int:
        """Of the running array; what a full copy copies."""
        return self._running().size_bytes

    async def sector_bytes(self) -> int:
        """Return the logical sector size of this node's disk."""
        return await self._looking.do(lambda: device_sector_bytes(Path(self.disk)))

    async def read_member(self, device: str) -> Leg:
        """Read the superblock and bitmap of a leg of this array."""
        return await self._require_leg(f"/dev/{device}")

    async def create(
        self, *, raid_disks: int = 2, chunk_bytes: int | None = None, data_offset_bytes: int | None = None
    ) -> None:
        """Create the array with this node's leg alone, which must be blank; the other legs are missing.

        Without `chunk_bytes` the bitmap's chunk size follows the disk's size. Without `data_offset_bytes`, a
        multiple of 4096, mdadm chooses where the data starts.
        """
        if await self._is_started():
            return
        found = await self._look(Path(self.disk))
        if isinstance(found, Leg) and found.superblock.array_uuid == self.uuid:
            await self.assemble()
            return
        if not (isinstance(found, NoLeg) and found.what is Instead.BLANK):
            why = found.why if isinstance(found, NoLeg) else f"a leg of array {found.superblock.array_uuid}"
            raise self._refusal(f"{self.disk} isn't blank: {why}")
        name = Path(self.device).name.encode()[:_NAME_LIMIT].decode(errors="ignore")
        options = ("--level=1", "--metadata=1.2", f"--raid-devices={raid_disks}", "--assume-clean")
        offset = () if data_offset_bytes is None else (f"--data-offset={data_offset_bytes // 1024}K",)
        disk_bytes = await self._device_bytes(self.disk)
        bitmap = _bitmap_options(disk_bytes, chunk_bytes or default_chunk_bytes(disk_bytes))
        identity = (f"--uuid={self.uuid}", f"--name={name}", "--homehost=<none>")
        legs = (self.disk, *["missing"] * (raid_disks - 1))
        await self._mdadm(
            "--create", self.device, _NO_CONFIG, "--run", *options, *offset, *bitmap, *identity, *legs
        )

    async def assemble(self, *, read_only: bool = False) -> None:
        """Start it with this node's leg alone, which reads come from then.

        Read-only it leaves no trace on the leg, until `read_write`; one that runs already stays as it is.
        """
        if not await self._is_started():
            await self.stop()  # what was begun and not started
            await self._require_bearing()
            how = ("--readonly",) if read_only else ()
            identity = (f"--uuid={self.uuid}", "--run", *how)
            await self._mdadm("--assemble", self.device, _NO_CONFIG, *identity, self.disk)
        if not read_only:
            await self.read_write()

    async def read_write(self) -> None:
        """Let the running array be written."""
        state = await self._looking.do(self._running)
        if state.is_read_only:
            await self.refuse_discards()
            await self._mdadm("--readwrite", f"/dev/{state.name}")
        await self._write(f"dev-{_name(self.disk)}/state", "-writemostly")

    async def refuse_discards(self) -> None:
        """What a disk returns of a discarded block is its own affair: whole copies would seem to differ."""
        await self._write("../queue/discard_max_bytes", "0")

    async def stop(self) -> None:
        """It doesn't run when this returns. Fails while somebody uses it, unless that soon ends.

        udev opens it for a moment, each time that a writer such as mkfs has closed it.
        """
        for left in reversed(range(_BUSY_TRIES)):
            if (state := await self.state()) is None:
                return
            try:
                await self._mdadm("--stop", f"/dev/{state.name}")
            except CommandFailed:
                if not left:
                    raise
                await asyncio.sleep(_BUSY_PAUSE_S)
            else:
                return

    async def re_add(self, device: str, chunks: Chunks) -> None:
        """Take a leg back and start copying `chunks` to it, and the rest of its interrupted full copy."""
        if await self._is_member(device):
            return
        leg = await self.read_member(device)
        await self._end_full_copy_mode()
        async with self._frozen():
            await self._mark_dirty(chunks | uncopied_chunks(leg))
            if leg.superblock.is_in_full_copy:
                await self._blocking.do(lambda: mark_resumable(Path("/dev") / device, leg))
            await self._manage("--re-add", "--write-mostly", f"/dev/{device}")

    async def add(self, device: str) -> None:
        """Start copying everything to a leg.

        Every chunk is marked dirty first, so that the bitmap records what an interrupted copy has left.
        While a second leg is missing md clears no bits, so only the leg's checkpoint can record that.
        """
        if await self._is_member(device):
            return
        await self.renew_bitmap()
        if isinstance(await self._look(Path("/dev") / device), Leg):
            await self._mdadm("--zero-superblock", f"/dev/{device}")
        async with self._frozen():
            state = await self._looking.do(self._running)
            if state.degraded == 1:
                await self._mark_dirty(_chunks_from(0, state))
            await self._manage("--add", f"/dev/{device}")
            # not by mdadm: 4.2 marks a leg that it adds with --write-mostly as faulty in its superblock
            await self._write(f"dev-{device}/state", "writemostly")

    async def share_bitmap(self, device: str) -> None:
        """Return once a leg's disk notes all that absent legs lack; until then md may have it in memory only.

        md marks every page of the bitmap for writing when it begins to copy to a leg, and writes them
        some seconds later, or with the next bits that are set. A copy can be whole before that.
        """
        state, local = await self._looking.do(self._running), await self._local()
        if not state.degraded:
            return
        if local.bitmap is None:
            raise self._refusal(f"{self.disk}: {local.why}")
        if local.bitmap.dirty:
            await self._write("bitmap_set_bits", str(local.bitmap.dirty.ranges[0][0]))
        leg = await self._look(Path("/dev") / device)
        if leg.why or not isinstance(leg, Leg) or leg.bitmap is None:
            raise self._refusal(f"{device}: {leg.why}")
        if missing := local.bitmap.dirty - leg.bitmap.dirty:
            raise self._refusal(f"{device} hasn't noted {len(missing)} chunks yet that another leg lacks")

    async def fail(self, device: str) -> None:
        """Go on without a leg. What waits for it does so until its connection is cut as well."""
        member = await self._member(device)
        if member is not None and not member.faulty:
            await self._write(f"dev-{device}/state", "faulty")

    async def remove(self, device: str) -> None:
        """Let go of a failed leg, once what was outstanding has come back."""
        for _ in range(_BUSY_TRIES):
            if await self._member(device) is None:
                return
            try:
                await self._write(f"dev-{device}/state", "remove")
            except OSError as problem:
                if problem.errno not in {errno.EBUSY, errno.ENOENT, errno.ENODEV}:
                    raise
                await asyncio.sleep(_BUSY_PAUSE_S)
        raise self._refusal(f"{device} is still busy")

    async def freeze(self) -> None:
        """Stop copying, and begin none."""
        await self._write("sync_action", FROZEN)

    async def thaw(self) -> None:
        """Copy what there is to copy."""
        state = await self.state()
        if state is not None and state.sync_action == FROZEN:
            await self._write("sync_action", IDLE)

    async def verify(self) -> None:
        """Begin to compare the legs; the result is `mismatch_bytes` of the state, once it is idle."""
        state = await self.state()
        if state is None or state.sync_action != CHECK:
            await self._write("sync_min", "0")  # md would continue where an interrupted pass ended
            await self._write("sync_action", CHECK)

    async def set_speed_limit(self, limit_bytes_per_s: int | None) -> None:
        """Limit the speed of copying; None removes every limit. md ignores one below `sync_speed_min`."""
        minimum, maximum = "system", _MAX_SPEED_KIB
        if limit_bytes_per_s is not None:
            minimum, maximum = "1", min(max(1, limit_bytes_per_s // KIB), _MAX_SPEED_KIB)
        await self._write("sync_speed_min", minimum)
        await self._write("sync_speed_max", str(maximum))

    async def max_size_bytes(self) -> int:
        """Return the size that the array can grow to on its smallest leg."""
        state = await self._looking.do(self._running)
        disks = [await self._device_bytes(f"/dev/{member.name}") for member in state.members]
        return min(disks) - (await self._local()).superblock.data_offset_bytes

    async def local_capacity_bytes(self) -> int:
        """Return the size that this node's own disk allows, whatever the other legs allow."""
        return await self._device_bytes(self.disk) - (await self._local()).superblock.data_offset_bytes

    async def grow(self, chunk_bytes: int | None = None) -> None:
        """Use all that the smallest leg has, and start copying the new part.

        The bitmap first gets chunks of `chunk_bytes` (by default it keeps its own), or the smallest larger
        ones that fit at the new size. Left to itself, the kernel may choose a size that mdadm rejects.
        """
        before, size_bytes = await self._looking.do(self._running), await self.max_size_bytes()
        chunk_bytes = await self._fitting_chunk_bytes(chunk_bytes or before.chunk_bytes, size_bytes)
        if chunk_bytes != before.chunk_bytes:
            await self._replace_bitmap(chunk_bytes, size_bytes)
        await self._write("bitmap/space", str(await self._bitmap_space_bytes() // SECTOR))
        await self._write("bitmap/time_base", str(clear_delay_s(size_bytes, chunk_bytes)))
        await self._mdadm("--grow", f"/dev/{before.name}", "--size=max")
        after = await self._looking.do(self._running)
        if after.size_bytes > before.size_bytes:
            # The kernel marks the new chunks only in memory, and omits the chunk in which the array ended.
            await self.resync_from(before.size_bytes)

    async def resync_from(self, offset_bytes: int) -> None:
        """Start copying everything from `offset_bytes` to the array's end, also to legs that are in sync."""
        state = await self._looking.do(self._running)
        if not state.chunk_bytes:
            raise self._refusal("it has no bitmap at this moment; repeat the command")
        async with self._frozen():
            await self._mark_dirty(_chunks_from(offset_bytes, state), resync=True)

    async def make_room(self, legs: int) -> None:
        """Places for that many legs; fails while more take part, or one is copied to."""
        state = await self._looking.do(self._running)
        if state.raid_disks != legs:
            await self._write("raid_disks", str(legs))

    async def min_chunk_bytes(self, size_bytes: int) -> int:
        """Return the smallest chunk size whose bitmap for `size_bytes` fits on every leg that is in sync."""
        return min_chunk_bytes(size_bytes, await self._bitmap_space_bytes())

    async def renew_bitmap(self, chunk_bytes: int | None = None) -> None:
        """Give the array a new bitmap, which no leg that is absent now can rejoin by.

        The chunks have `chunk_bytes` (by default the present size), or the smallest larger size that fits.
        """
        state = await self._looking.do(self._running)
        fitting = await self._fitting_chunk_bytes(chunk_bytes or state.chunk_bytes, state.size_bytes)
        await self._replace_bitmap(fitting, state.size_bytes)

    async def _fitting_chunk_bytes(self, wanted_bytes: int, size_bytes: int) -> int:
        smallest = await self.min_chunk_bytes(size_bytes)
        if smallest > MAX_CHUNK_BYTES:
            raise self._refusal(
                f"its disks reserve too little space for the bitmap of {size_bytes // GIB} GiB; create a new "
                "mirror of that size and copy the data"
            )
        return min(max(wanted_bytes or default_chunk_bytes(size_bytes), smallest), MAX_CHUNK_BYTES)

    async def _bitmap_space_bytes(self) -> int:
        """Return the space for a bitmap. mdadm reserves only what the bitmap needed when it added a leg."""
        state = await self._looking.do(self._running)
        others = [member.name for member in state.members if member.in_sync and not member.faulty]
        legs = [await self._local(), *[await self.read_member(name) for name in others]]
        return min(leg.superblock.bitmap_space_bytes for leg in legs)

    async def _replace_bitmap(self, chunk_bytes: int, size_bytes: int) -> None:
        """Replace the bitmap until rejoin.py can distinguish it from every earlier one.

        That takes another chunk size, or an `events_cleared` that is two events later: legs may differ by
        one event for being idle.
        """
        state, events = await self._looking.do(self._running), (await self._local()).superblock.events
        for _ in range(_RENEWALS):
            await self._set_bitmap(0, "--bitmap=none")
            await self._set_bitmap(chunk_bytes, *_bitmap_options(size_bytes, chunk_bytes))
            cleared = (await self._written_bitmap()).header.events_cleared
            if state.chunk_bytes not in {0, chunk_bytes} or cleared >= events + 2:
                return
        raise self._refusal("its bitmap couldn't be renewed")

    async def _set_bitmap(self, chunk_bytes: int, *options: str) -> None:
        """Run `mdadm --grow` until the bitmap has `chunk_bytes`. md is busy for a moment after any change."""
        for left in reversed(range(_BITMAP_TRIES)):
            state = await self._looking.do(self._running)
            if state.chunk_bytes == chunk_bytes:
                return
            try:
                await self._mdadm("--grow", f"/dev/{state.name}", *options)
            except CommandFailed:
                if not left:
                    raise
                await asyncio.sleep(_BUSY_PAUSE_S)
            else:
                return

    async def _written_bitmap(self) -> Bitmap:
        """Wait until this node's disk has the new bitmap: md writes the superblock in the background."""
        for _ in range(_BUSY_TRIES):
            if (bitmap := (await self._local()).bitmap) is not None:
                return bitmap
            await asyncio.sleep(_BUSY_PAUSE_S)
        raise self._refusal(f"md did not write the new bitmap to {self.disk}")

    async def _mark_dirty(self, chunks: Chunks, *, resync: bool = False) -> None:
        """Set bits in the frozen array's bitmap, and read them back from the disk.

        md also schedules a resync of these chunks among the legs that are in sync. Without `resync` that is
        undone, because those legs are equal.
        """
        resync_start = await self._attribute("resync_start")
        for words in chunks.words(WRITE_LIMIT - 1):
            await self._write("bitmap_set_bits", words)
        if resync_start == _NO_RESYNC and not resync:
            await self._write("resync_start", _NO_RESYNC)
        await self._require_dirty(chunks)

    async def _end_full_copy_mode(self) -> None:
        """Make md use the bitmap again after an interrupted full copy.

        raid1 copies everything until some pass reaches the end of the array (`fullsync` in raid1.c). A
        repair that starts at the end is such a pass, and transfers nothing. A running or pending pass is
        left alone: a repair would mark a pending resync as complete.
        """
        state = await self._settled_state()
        if state.sync_action != IDLE or await self._attribute("resync_start") != _NO_RESYNC:
            return
        await self._write("sync_min", str(-(-state.size_bytes // 4096) * 4096 // SECTOR))  # md rounds down
        await self._write("sync_action", "repair")
        await self._settled_state()

    async def _settled_state(self) -> ArrayState:
        """Return the state once md is idle, or after a second."""
        for _ in range(_SETTLE_TRIES):
            if (state := await self._looking.do(self._running)).sync_action == IDLE:
                return state
            await asyncio.sleep(_SETTLE_PAUSE_S)
        return await self._looking.do(self._running)

    async def _require_bearing(self) -> None:
        """A leg that may carry the array alone."""
        leg = (await self._local()).superblock
        if leg.slot is None:
            raise self._refusal(f"{self.disk} has no place in it")
        if leg.is_recovering:
            raise self._refusal(f"{self.disk} holds a mixture: a copy onto it was never finished")

    async def _require_dirty(self, chunks: Chunks) -> None:
        """The kernel doesn't say when it doesn't understand; the disk does."""
        leg = await self._local()
        if leg.bitmap is None:
            raise self._refusal(f"{self.disk}: {leg.why}")
        if missing := chunks - leg.bitmap.dirty:
            raise self._refusal(f"{len(missing)} of {len(chunks)} chunks weren't marked")

    async def _local(self) -> Leg:
        return await self._require_leg(self.disk)

    async def _require_leg(self, path: str) -> Leg:
        found = await self._look(Path(path))
        if isinstance(found, NoLeg):
            raise self._refusal(f"{path}: {found.why}")
        if found.superblock.array_uuid != self.uuid:
            raise self._refusal(f"{path} is a leg of array {found.superblock.array_uuid}")
        return found

    async def _device_bytes(self, path: str) -> int:
        return await self._looking.do(lambda: device_size_bytes(Path(path)))

    async def _attribute(self, attribute: str) -> str:
        return await self._looking.do(lambda: (self._folder() / attribute).read_text().strip())

    async def _look(self, device: Path) -> Leg | NoLeg:
        return await read_leg(DeviceReader(device, self._blocking))

    async def _is_started(self) -> bool:
        state = await self.state()
        return state is not None and state.is_started

    async def _is_member(self, device: str) -> bool:
        """In the array and not failed; a failed one is removed first."""
        member = await self._member(device)
        if member is not None and member.faulty:
            await self.remove(device)
            return False
        return member is not None

    async def _member(self, device: str) -> MemberState | None:
        state = await self.state()
        return state.member(device) if state else None

    @asynccontextmanager
    async def _frozen(self) -> AsyncIterator[None]:
        try:
            await self.freeze()  # it may take effect although it times out
            yield
        finally:
            await self.thaw()

    def _read(self) -> ArrayState | None:
        block = find(self.uuid, _name(self.disk), self._sys_block)
        return None if block is None else read_state(block)

    def _running(self) -> ArrayState:
        if (state := self._read()) is None:
            raise self._refusal("it doesn't run")
        return state

    def _folder(self) -> Path:
        if (block := find(self.uuid, _name(self.disk), self._sys_block)) is None:
            raise self._refusal("it doesn't run")
        return block / "md"

    async def _write(self, attribute: str, words: str) -> None:
        await self._blocking.do(lambda: _write(self._folder() / attribute, words))

    async def _manage(self, *argv: str) -> None:
        state = await self._looking.do(self._running)
        await self._mdadm("--manage", f"/dev/{state.name}", *argv)

    async def _mdadm(self, *argv: str) -> None:
        await self._run("mdadm", *argv, env=_MDADM)

    def _refusal(self, why: str) -> OSError:
        return OSError(errno.EIO, f"{self.device}: {why}")


def _bitmap_options(size_bytes: int, chunk_bytes: int) -> tuple[str, ...]:
    delay_s = clear_delay_s(size_bytes, chunk_bytes)
    return "--bitmap=internal", f"--bitmap-chunk={chunk_bytes // KIB}K", f"--delay={delay_s}"


def _chunks_from(offset_bytes: int, state: ArrayState) -> Chunks:
    """Return the chunks from the one that holds `offset_bytes` to the array's last."""
    return Chunks(((offset_bytes // state.chunk_bytes, (state.size_bytes - 1) // state.chunk_bytes),))


def _name(device: str) -> str:
    """Of the block device, whatever links lead to it."""
    return Path(os.path.realpath(device)).name


def _write(attribute: Path, words: str) -> None:
    assert len(words) < WRITE_LIMIT
    descriptor = os.open(attribute, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, words.encode())
    finally:
        os.close(descriptor)
