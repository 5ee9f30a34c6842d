"""Control of one mirror's md RAID 1 array through mdadm and sysfs.

The legs (member devices) of the array are the local disk and one NBD device for each target. Methods identify
a remote leg by its kernel device name, such as "nbd0". They raise OSError, with a strerror, if the kernel or
a disk fails or times out, and CommandFailed if mdadm fails.

Invariants:
- The array is never assembled by scanning. mdadm always gets an explicit device and the array's UUID, and the
  device's metadata is checked first.
- A returning leg is re-added only while resync is frozen, and only after all chunks that it needs have been
  marked dirty in the running bitmap and read back from the disk. md evaluates its bitmap only once, when the
  resync starts.
- A bitmap is removed only after its replacement is known to fit on every leg.
- md copies data from the local leg, unless it cannot read that leg. A resync reads the first leg that is not
  write-mostly. A `repair` pass would copy from the lowest slot, so none may cover any data.
- `add` and `re_add` fail if the leg is a member already, because another program may have added it.
- Every method may be interrupted, and every other method is idempotent.
"""

import asyncio
import errno
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from uuid import UUID, uuid5

from agent.system.blocking import BlockingRunner, QueueingRunner
from agent.system.files import file_labels
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.linux.kernel import explained_by_kernel
from recovery_kits.mirror.md.bitmap import HEADER_BYTES, Bitmap, with_events
from recovery_kits.mirror.md.blank_space import BlankSpace, with_note, write_note
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.geometry import (
    GIB,
    KIB,
    MAX_CHUNK_BYTES,
    clear_delay_s,
    default_chunk_bytes,
    min_chunk_bytes,
    min_creation_chunk_bytes,
)
from recovery_kits.mirror.md.leg import DeviceReader, Leg, Read, read_leg, split_offset
from recovery_kits.mirror.md.portability import remove_block_size
from recovery_kits.mirror.md.raw_disk import open_disk
from recovery_kits.mirror.md.resume import mark_resumable, uncopied_chunks
from recovery_kits.mirror.md.superblock import (
    SECTOR,
    SUPERBLOCK_AT,
    SUPERBLOCK_BYTES,
    NoLeg,
    NoLegKind,
    Superblock,
    as_new_leg,
    parse_superblock,
)
from recovery_kits.mirror.md.sysfs import (
    CHECK,
    FROZEN,
    IDLE,
    REPAIR,
    SWEEP_START,
    SYS_BLOCK,
    WRITE_LIMIT,
    ArrayState,
    MemberState,
    Traffic,
    device_sector_bytes,
    device_size_bytes,
    find,
    kernel_name,
    read_state,
    read_traffic,
)

__all__ = ["Array", "ArrayState", "MemberState", "array_uuid"]

_UUID_NAMESPACE = UUID("a3b5f0a4-6d0c-5d0e-8c55-6e1d5b9a2f10")
_MDADM_ENV = {"MDADM_NO_UDEV": "1"}
_MDADM_RUNTIME = Path("/run/mdadm")
_NO_CONFIG = "--config=none"
_MAX_NAME_BYTES = 32  # md's limit for the name of an array
_BUSY_TRIES, _BUSY_PAUSE_S = 50, 0.1
_STOP_RETRY_S = 4.0
# `Array.stop` fails well within this time if the device is open, even if a leg hangs. mdadm retries for 5 s.
STOP_REFUSED_WITHIN_S = 12.0
_SETTLE_TRIES, _SETTLE_PAUSE_S = 50, 0.02
_MAX_BITMAP_RENEWALS, _BITMAP_TRIES = 3, 10
_MAX_SPEED_KIB = 2**31 - 1  # The largest limit that md can store. Its default, "system", is 200 MB/s.
_SMALL_CHUNK_BYTES = 2_048 * KIB
_NO_RESYNC = "none"  # the value of `resync_start` when no resync is pending
_SYSFS_TIMEOUT_S = 10.0  # A sysfs read normally takes milliseconds.


def array_uuid(cluster: str, tag: str) -> UUID:
    """Derive the UUID of a mirror's array from the cluster name and tag, so that all nodes agree on it."""
    return uuid5(_UUID_NAMESPACE, f"{cluster}/{tag}")


class Array:
    """A handle for one mirror's md RAID 1 array on this node. The array may be running or stopped."""

    def __init__(
        self,
        device: str,
        uuid: UUID,
        disk: str,
        *,
        run: Run,
        blocking: BlockingRunner,
        sys_block: Path = SYS_BLOCK,
    ) -> None:
        """Create a handle for the array at `device`, such as "/dev/md/r0", whose local leg is `disk`.

        The attribute `disk` is read at each use, so the caller may reassign it later.

        `blocking` runs the calls that a hung disk can block, which include sysfs writes. Sysfs reads use
        separate worker threads, so the array's state remains readable while a disk hangs.
        """
        self.device, self.uuid, self.disk = device, uuid, disk
        self._run, self._blocking, self._sys_block = run, blocking, sys_block
        self._sysfs_reader = QueueingRunner(f"{device} in sysfs", timeout_s=_SYSFS_TIMEOUT_S)
        self.needs_sweep = True  # A resync may have run since the last sweep (see replication/sweep.py).
        self.is_result_awaited = False  # A sweep would overwrite md's result of the last `check` pass.
        self._pass_lock = asyncio.Lock()  # Starting or stopping a sweep would interrupt a new `check` pass.

    async def state(self) -> ArrayState | None:
        """Return the array's state from sysfs, or None if the array is not running. Performs no disk I/O."""
        return await self._sysfs_reader.run(self._read)

    async def traffic(self) -> Traffic:
        """Return the I/O counters of the running array. Performs no disk I/O."""
        return await self._sysfs_reader.run(lambda: read_traffic(self._md_directory().parent))

    async def sector_bytes(self) -> int:
        """Return the logical sector size of this node's disk."""
        return await self._sysfs_reader.run(lambda: device_sector_bytes(Path(self.disk)))

    async def read_member(self, device: str) -> Leg:
        """Read the md superblock and the write-intent bitmap of the leg `device`, such as "nbd0"."""
        return await self._require_leg(f"/dev/{device}")

    async def create(
        self,
        *,
        raid_disks: int = 2,
        chunk_bytes: int | None = None,
        data_offset_bytes: int | None = None,
        small_chunks: bool = False,
    ) -> None:
        """Create a degraded array on the local disk, which must be blank. The other legs are added later.

        If the disk is already a leg of this array, assemble the array instead. Without `chunk_bytes`, the
        bitmap's chunk size depends on the disk's size. Without `data_offset_bytes`, which must be a multiple
        of 4096, mdadm chooses where the data starts. With `small_chunks`, a large chunk size is reduced.
        """
        if await self._is_started():
            return
        found = await self._read_metadata(Path(self.disk))
        if isinstance(found, Leg) and found.superblock.array_uuid == self.uuid:
            await self.assemble()
            return
        if not (isinstance(found, NoLeg) and found.kind is NoLegKind.BLANK):
            reason = (
                found.problem
                if isinstance(found, NoLeg)
                else f"it is a leg of array {found.superblock.array_uuid}"
            )
            raise self._error(f"cannot create the array because {self.disk} is not blank: {reason}")
        name = Path(self.device).name.encode()[:_MAX_NAME_BYTES].decode(errors="ignore")
        options = ("--level=1", "--metadata=1.2", f"--raid-devices={raid_disks}", "--assume-clean")
        offset = () if data_offset_bytes is None else (f"--data-offset={data_offset_bytes // 1024}K",)
        disk_bytes = await self._device_bytes(self.disk)
        chunk_bytes = chunk_bytes or default_chunk_bytes(disk_bytes)
        if small_chunks:
            chunk_bytes = min(chunk_bytes, max(_SMALL_CHUNK_BYTES, min_creation_chunk_bytes(disk_bytes)))
        bitmap = _bitmap_options(disk_bytes, chunk_bytes)
        identity = (f"--uuid={self.uuid}", f"--name={name}", "--homehost=<none>")
        legs = (self.disk, *["missing"] * (raid_disks - 1))
        await self._mdadm(
            "--create", self.device, _NO_CONFIG, "--run", *options, *offset, *bitmap, *identity, *legs
        )
        # This advances the event counter. While that is 0, each assembly would record the block size again.
        await self.make_writable()

    async def assemble(self, *, read_only: bool = False) -> None:
        """Start the array with only the local leg, which then serves all reads.

        With `read_only`, md writes nothing to the leg until `make_writable` is called, and an array that is
        already running is left unchanged.
        """
        if not await self._is_started():
            await self.stop()  # Remove a partially assembled array.
            await self._require_complete_local_leg()
            await self._undo_interrupted_rollback()
            await self._make_portable(self.disk)
            mode = ("--readonly",) if read_only else ()
            identity = (f"--uuid={self.uuid}", "--run", *mode)
            async with self._as_member(self.disk) as member:
                await self._mdadm("--assemble", self.device, _NO_CONFIG, *identity, member)
        if not read_only:
            await self.make_writable()

    async def make_writable(self) -> None:
        """Switch the running array to read-write mode, and clear the write-mostly flag of the local leg."""
        state = await self._sysfs_reader.run(self._running)
        if state.is_read_only:
            await self.refuse_discards()
            await self.require_stable_writes()
            await self._mdadm("--readwrite", f"/dev/{state.name}")
        await self._set_member_state(kernel_name(self.disk), "-writemostly")

    async def mark_as_adopted(self) -> None:
        """Give the running array a lasting mark of the agent (see sysfs.py), which changes no behaviour."""
        speed, _, origin = (await self._attribute("sync_speed_max")).partition(" ")
        if origin == "(system)":
            await self._write("sync_speed_max", speed)

    async def refuse_discards(self) -> None:
        """Disable discard (TRIM) requests on the array.

        Disks differ in the data that they return for a discarded block, so in-sync replicas would appear to
        differ.
        """
        await self._write("../queue/discard_max_bytes", "0")

    async def require_stable_writes(self) -> None:
        """Make filesystems that are mounted from now on leave a page unchanged while it is written back.

        Each leg reads the page at a different time, so the replicas would otherwise differ until the page is
        written again, which never happens if its file is deleted.
        """
        with suppress(FileNotFoundError):  # Linux has had this attribute since 5.10.
            await self._write("../queue/stable_writes", "1")

    async def stop(self) -> None:
        """Stop the array if it is running. Raise CommandFailed if it is still busy after a few seconds.

        The retries are needed because udev briefly opens the device each time a writer such as mkfs closes
        it.
        """
        deadline = time.monotonic() + _STOP_RETRY_S
        for retries_left in reversed(range(_BUSY_TRIES)):
            if (state := await self.state()) is None:
                return
            try:
                await self._mdadm("--stop", f"/dev/{state.name}")
            except CommandFailed:
                if not retries_left or time.monotonic() >= deadline:
                    raise
                await asyncio.sleep(_BUSY_PAUSE_S)
            else:
                return

    async def mark_missing(self, chunks: Chunks) -> None:
        """Durably mark `chunks` as missing from an absent leg, so that its next resync copies them."""
        if chunks:
            await self.stop_sweep()
            async with self._frozen():
                await self._mark_dirty(chunks)

    async def re_add(self, device: str, chunks: Chunks) -> MemberState:
        """Re-add a returning leg, start a bitmap-based resync of `chunks` to it, and return the member.

        If the leg's full resync was interrupted, the chunks after its checkpoint are copied as well.
        """
        await self._require_absent(device)
        await self._make_portable(f"/dev/{device}")
        leg = await self.read_member(device)
        await self.stop_sweep()
        await self._end_full_resync_mode()
        async with self._frozen():
            await self._mark_dirty(chunks | uncopied_chunks(leg))
            if leg.superblock.is_in_full_resync:
                await self._blocking.run(lambda: mark_resumable(Path("/dev") / device, leg))
            async with self._as_member(f"/dev/{device}") as member:
                await self._manage("--re-add", "--write-mostly", member)
        return await self._require_member(device)

    async def add(self, device: str) -> MemberState:
        """Add a leg, start a full resync to it, and return the member. Call `renew_bitmap` first.

        Every chunk is marked dirty first, so that the bitmap records the remaining work if the resync is
        interrupted. This step is skipped while a second leg is missing: md then clears no bits, so only the
        leg's checkpoint can record the progress.
        """
        await self._require_absent(device)
        if isinstance(await self._read_metadata(Path("/dev") / device), Leg):
            await self._mdadm("--zero-superblock", f"/dev/{device}")
        async with self._frozen():
            state = await self._sysfs_reader.run(self._running)
            if state.degraded == 1:
                await self._mark_dirty(_chunks_from(0, state))
            async with self._as_member(f"/dev/{device}") as member:
                await self._manage("--add", member)
            # Set the flag through sysfs, because mdadm 4.2 marks a leg as faulty in its superblock when it
            # adds the leg with --write-mostly.
            await self._set_member_state(device, "writemostly")
        return await self._require_member(device)

    async def note_blank_space(self) -> None:
        """Record on the leg of a new array that only the chunks in its bitmap hold data."""
        leg = await self._read_local_leg()
        if leg.bitmap is not None:
            slots, cleared = leg.superblock.raid_disks - 1, leg.bitmap.header.events_cleared
            note = BlankSpace(leg.superblock.created, unused_slots=slots, events_cleared=cleared)
            await self._blocking.run(lambda: write_note(self.disk, note))

    async def take_seed(self, disk_bytes: int) -> bytes:
        """Use up an unused slot, and return the metadata that makes a blank disk the leg of that slot."""
        local = await self._read_local_leg()
        note, leg = local.blank_space, local.superblock
        if not local.can_seed or note is None or local.bitmap is None or leg.bitmap_at_bytes is None:
            raise self._error("the write-intent bitmap has changed while a blank disk was being attached")
        end = leg.bitmap_at_bytes + HEADER_BYTES + local.bitmap.header.bits_bytes
        head = await self._reader(self.disk)(0, -(-end // (4 * KIB)) * 4 * KIB)
        block = as_new_leg(
            head[SUPERBLOCK_AT:][:SUPERBLOCK_BYTES], leg.raid_disks - note.unused_slots, disk_bytes
        )
        remaining = replace(note, unused_slots=note.unused_slots - 1)
        await self._blocking.run(lambda: write_note(self.disk, remaining))
        first = with_note(bytes(SUPERBLOCK_AT), BlankSpace(note.created))
        return first + block + head[SUPERBLOCK_AT + SUPERBLOCK_BYTES :]

    async def ensure_bitmap_written(self, device: str) -> None:
        """Make md write its bitmap to the leg `device`, and verify that the leg has every dirty bit.

        Raise OSError if bits are still missing. The bits record which chunks the absent legs need, so the
        target must have them on disk before it may take over. Do nothing if the array is not degraded.

        When a resync starts, md schedules every bitmap page for writing, but writes the pages only some
        seconds later or when the next bit is set. A short resync can finish before that.
        """
        state, local = await self._sysfs_reader.run(self._running), await self._read_local_leg()
        if not state.degraded:
            return
        if local.bitmap is None:
            raise self._error(f"{self.disk}: {local.problem}")
        if local.bitmap.dirty:
            await self._write("bitmap_set_bits", str(local.bitmap.dirty.first))
        leg = await self._read_metadata(Path("/dev") / device)
        if leg.problem or not isinstance(leg, Leg) or leg.bitmap is None:
            raise self._error(f"{device}: {leg.problem}")
        if missing := local.bitmap.dirty - leg.bitmap.dirty:
            raise self._error(
                f"the write-intent bitmap on {device} does not yet mark {len(missing)} chunks "
                "that must still be resynced to another replica"
            )

    async def fail(self, device: str) -> None:
        """Mark a leg as faulty, so that md continues without it.

        Requests that are already in flight to the leg remain blocked until its NBD connection is closed too.
        """
        member = await self._member(device)
        if member is not None and not member.faulty:
            await self._set_member_state(device, "faulty")

    async def remove(self, device: str) -> None:
        """Remove a faulty leg from the array. Retry for a few seconds while it has requests in flight."""
        for _ in range(_BUSY_TRIES):
            if await self._member(device) is None:
                return
            try:
                await self._set_member_state(device, "remove")
            except OSError as error:
                if error.errno not in {errno.EBUSY, errno.ENOENT, errno.ENODEV}:
                    raise
                await asyncio.sleep(_BUSY_PAUSE_S)
        raise self._error(f"cannot remove {device} from the array: the device is still busy")

    async def freeze(self) -> None:
        """Suspend any running resync, and prevent md from starting another until `thaw` is called."""
        await self._write("sync_action", FROZEN)

    async def thaw(self) -> None:
        """Allow md to resync again if the array is frozen."""
        state = await self.state()
        if state is not None and state.sync_action == FROZEN:
            await self._write("sync_action", IDLE)

    async def verify(self) -> None:
        """Start an md `check` pass, which compares the legs, unless one is already running.

        When the array is idle again, `ArrayState.mismatch_bytes` has the result.
        """
        async with self._pass_lock:
            await self._stop_sweep()
            state = await self.state()
            if state is None or state.sync_action != CHECK:
                await self.check_from(0)

    async def check_from(self, offset_bytes: int) -> None:
        """Start an md `check` pass at `offset_bytes`, which must be a multiple of 4096."""
        await self._write("sync_min", str(offset_bytes // SECTOR))
        await self._write("sync_action", CHECK)

    async def start_sweep(self, chunks: range = range(0)) -> bool:
        """Start to copy the dirty chunks and `chunks` from the local leg to the others.

        Return False, and do nothing, if the array is degraded or busy.
        """

        def schedule() -> None:
            # Between these writes, md may serve reads from a target (see `SWEEP_START`).
            directory = self._md_directory()
            if chunks:
                _write(directory / "bitmap_set_bits", f"{chunks[0]}-{chunks[-1]}")
            _write(directory / "resync_start", SWEEP_START)

        async with self._pass_lock:
            state = await self._sysfs_reader.run(self._running)
            is_busy = state.sync_action != IDLE or await self._attribute("resync_start") != _NO_RESYNC
            if is_busy or self.is_result_awaited or state.degraded or not state.chunk_bytes:
                return False
            await self._prefer_local_leg(state)
            async with self._frozen():
                await self._blocking.run(schedule)
            self.needs_sweep = False
            return True

    async def has_swept(self) -> bool:
        """Return whether the last sweep has reached its end with every leg."""
        if await self._attribute("resync_start") != _NO_RESYNC:
            return False
        return not ((await self._sysfs_reader.run(self._running)).degraded or self.needs_sweep)

    async def _prefer_local_leg(self, state: ArrayState) -> None:
        """Make every other leg write-mostly. An interrupted `add` leaves the flag unset."""
        for member in state.members:
            if member.name != kernel_name(self.disk) and not member.write_mostly:
                await self._set_member_state(member.name, "writemostly")

    async def stop_sweep(self) -> None:
        """Cancel any sweep, and set `needs_sweep`. The chunks that it has not reached stay dirty."""
        async with self._pass_lock:
            await self._stop_sweep()
            self.needs_sweep = True

    async def _stop_sweep(self) -> None:
        if await self._attribute("resync_start") == SWEEP_START:
            self.needs_sweep = True
            async with self._frozen():
                await self._write("resync_start", _NO_RESYNC)
            await self._settled_state()

    async def repair_from(self, offset_bytes: int) -> None:
        """Start an md `repair` pass at `offset_bytes`, which must be a multiple of 4096."""
        await self._write("sync_min", str(offset_bytes // SECTOR))
        await self._write("sync_action", REPAIR)

    async def has_reached_end(self) -> bool:
        """Return whether the last `check` pass was completed, provided that it did not start at 0."""
        return await self._attribute("sync_min") == "0"

    async def interrupt_repair(self) -> None:
        """End a running `repair` or `check` pass."""
        if (await self._sysfs_reader.run(self._running)).sync_action in {REPAIR, CHECK}:
            await self._write("sync_action", IDLE)
            await self._settled_state()

    async def set_speed_limit(self, limit_bytes_per_s: int | None, *, burst: bool = False) -> None:
        """Set the maximum resync speed. None removes every limit, including md's system-wide default.

        A limit also lowers `sync_speed_min`, because md ignores a maximum that is below the minimum.
        With `burst`, the minimum equals the maximum, so the resync does not yield to other I/O.
        """
        minimum, maximum = "system", _MAX_SPEED_KIB
        if limit_bytes_per_s is not None:
            minimum, maximum = "1", min(max(1, limit_bytes_per_s // KIB), _MAX_SPEED_KIB)
        await self._write("sync_speed_min", str(maximum) if burst else minimum)
        await self._write("sync_speed_max", str(maximum))
        await self._write("sync_force_parallel", "1")  # Never wait for another array's pass on the same disk.

    async def max_size_bytes(self) -> int:
        """Return the largest size that the array can grow to, which its smallest leg determines."""
        state = await self._sysfs_reader.run(self._running)
        disks = [await self._device_bytes(f"/dev/{member.name}") for member in state.members]
        return min(disks) - (await self._read_local_leg()).superblock.data_offset_bytes

    async def local_capacity_bytes(self) -> int:
        """Return the largest array size that the local disk can hold, regardless of the other legs."""
        return (
            await self._device_bytes(self.disk) - (await self._read_local_leg()).superblock.data_offset_bytes
        )

    async def grow(self, chunk_bytes: int | None = None) -> None:
        """Grow the array to the capacity of its smallest leg, and start a resync of the new region.

        The bitmap's chunk size is first set to `chunk_bytes` (by default the current size), or to the
        smallest larger size whose bitmap fits after the growth. Otherwise the kernel might choose a chunk
        size that mdadm rejects.
        """
        await self.stop_sweep()
        before, size_bytes = await self._sysfs_reader.run(self._running), await self.max_size_bytes()
        chunk_bytes = await self._fitting_chunk_bytes(chunk_bytes or before.chunk_bytes, size_bytes)
        if chunk_bytes != before.chunk_bytes:
            await self._replace_bitmap(chunk_bytes, size_bytes)
        await self._write("bitmap/space", str(await self._bitmap_space_bytes() // SECTOR))
        await self._write("bitmap/time_base", str(clear_delay_s(size_bytes, chunk_bytes)))
        await self._mdadm("--grow", f"/dev/{before.name}", "--size=max")
        after = await self._sysfs_reader.run(self._running)
        if after.size_bytes > before.size_bytes:
            # The kernel marks the new chunks dirty only in memory, and omits the chunk that contains the
            # former end of the array.
            await self.resync_from(before.size_bytes)

    async def resync_from(self, offset_bytes: int) -> None:
        """Start a resync from `offset_bytes` to the end of the array, even to legs that are in sync."""
        state = await self._sysfs_reader.run(self._running)
        if not state.chunk_bytes:
            raise self._error(
                "cannot start the resync: the array currently has no write-intent bitmap; repeat the command"
            )
        await self._prefer_local_leg(state)
        async with self._frozen():
            await self._mark_dirty(_chunks_from(offset_bytes, state), resync=True)

    async def set_raid_disks(self, legs: int) -> None:
        """Set the number of leg slots in the array (md's `raid_disks`).

        md rejects the change while the array has more active legs than that, or while a resync is running.
        """
        state = await self._sysfs_reader.run(self._running)
        if state.raid_disks != legs:
            await self.stop_sweep()
            await self._write("raid_disks", str(legs))

    async def min_chunk_bytes(self, size_bytes: int) -> int:
        """Return the smallest chunk size whose bitmap for `size_bytes` fits on every leg that is in sync."""
        return min_chunk_bytes(size_bytes, await self._bitmap_space_bytes())

    async def renew_bitmap(self, chunk_bytes: int | None = None) -> None:
        """Replace the write-intent bitmap. Any leg that is currently absent will need a full resync.

        The new chunk size is `chunk_bytes` (by default the current size), or the smallest larger size whose
        bitmap fits on the legs.
        """
        await self.stop_sweep()
        state = await self._sysfs_reader.run(self._running)
        fitting = await self._fitting_chunk_bytes(chunk_bytes or state.chunk_bytes, state.size_bytes)
        await self._replace_bitmap(fitting, state.size_bytes)

    async def _fitting_chunk_bytes(self, wanted_bytes: int, size_bytes: int) -> int:
        smallest = await self.min_chunk_bytes(size_bytes)
        if smallest > MAX_CHUNK_BYTES:
            raise self._error(
                f"the disks reserve too little space for the bitmap of a {size_bytes // GIB} GiB mirror; "
                "create a new mirror of that size and copy the data"
            )
        return min(max(wanted_bytes or default_chunk_bytes(size_bytes), smallest), MAX_CHUNK_BYTES)

    async def _bitmap_space_bytes(self) -> int:
        """Return the space that is available for a bitmap on the local leg and on every in-sync leg.

        The legs can differ, because mdadm reserves only the space that the bitmap needed when the leg was
        added.
        """
        state = await self._sysfs_reader.run(self._running)
        others = [member.name for member in state.members if member.in_sync and not member.faulty]
        legs = [await self._read_local_leg(), *[await self.read_member(name) for name in others]]
        return min(leg.superblock.bitmap_space_bytes for leg in legs)

    async def _replace_bitmap(self, chunk_bytes: int, size_bytes: int) -> None:
        await self._recreate_bitmap(self._create_bitmap, chunk_bytes, size_bytes)

    async def _create_bitmap(self, chunk_bytes: int, size_bytes: int) -> None:
        await self._set_bitmap(chunk_bytes, *_bitmap_options(size_bytes, chunk_bytes))

    async def _recreate_bitmap(
        self, create: Callable[[int, int], Awaitable[None]], chunk_bytes: int, size_bytes: int
    ) -> None:
        """Recreate the bitmap until rejoin.py can distinguish it from all earlier bitmaps.

        The new bitmap needs either a different chunk size or an `events_cleared` that is at least two events
        later. One event is not enough, because the counters of two legs may differ by one when the array
        becomes idle.
        """
        state, events = (
            await self._sysfs_reader.run(self._running),
            (await self._read_local_leg()).superblock.events,
        )
        for _ in range(_MAX_BITMAP_RENEWALS):
            await self._set_bitmap(0, "--bitmap=none")
            await create(chunk_bytes, size_bytes)
            cleared = (await self._written_bitmap()).header.events_cleared
            if state.chunk_bytes not in {0, chunk_bytes} or cleared >= events + 2:
                return
        raise self._error(
            "cannot replace the write-intent bitmap: md's event counter has not advanced enough for "
            "a returning replica to detect the replacement. Try again."
        )

    async def _set_bitmap(self, chunk_bytes: int, *options: str) -> None:
        """Run `mdadm --grow` with `options`, unless the bitmap's chunk size is already `chunk_bytes`.

        A `chunk_bytes` of 0 means no bitmap. Failures are retried, because md is briefly busy after any
        change.
        """
        for retries_left in reversed(range(_BITMAP_TRIES)):
            state = await self._sysfs_reader.run(self._running)
            if state.chunk_bytes == chunk_bytes:
                return
            try:
                await self._mdadm("--grow", f"/dev/{state.name}", *options)
            except CommandFailed:
                if not retries_left:
                    raise
                await asyncio.sleep(_BUSY_PAUSE_S)
            else:
                return

    async def _written_bitmap(self) -> Bitmap:
        """Wait until md has written the new bitmap to the local disk in the background, and return it."""
        problem = ""
        for _ in range(_BUSY_TRIES):
            if (leg := await self._read_local_leg()).bitmap is not None:
                return leg.bitmap
            problem = leg.problem
            await asyncio.sleep(_BUSY_PAUSE_S)
        raise self._error(f"md has written no usable write-intent bitmap to {self.disk}: {problem}")

    async def _mark_dirty(self, chunks: Chunks, *, resync: bool = False) -> None:
        """Mark `chunks` dirty in the bitmap of the frozen array, and verify the bits on the local disk.

        As a side effect, md schedules a resync of these chunks among the in-sync legs. Unless `resync` is
        true, that resync is cancelled, because those legs are already identical.
        """
        resync_start = await self._attribute("resync_start")
        for ranges in chunks.format_ranges(WRITE_LIMIT - 1):
            await self._write("bitmap_set_bits", ranges)
        if resync_start == _NO_RESYNC and not resync:
            await self._write("resync_start", _NO_RESYNC)
        await self._require_dirty(chunks)

    async def _end_full_resync_mode(self) -> None:
        """Make md use the bitmap again after an interrupted full resync.

        The raid1 driver ignores the bitmap until some pass reaches the end of the array (`fullsync` in
        raid1.c). A `repair` pass that starts at the end meets that condition without transferring data.
        Nothing is done while another pass is running or pending, because the repair would mark a pending
        resync as complete.
        """
        state = await self._settled_state()
        if state.sync_action != IDLE or await self._attribute("resync_start") != _NO_RESYNC:
            return
        # Round up to 4 KiB, because md rounds `sync_min` down.
        await self.repair_from(-(-state.size_bytes // 4096) * 4096)
        await self._settled_state()

    async def _settled_state(self) -> ArrayState:
        """Wait up to one second for md to become idle, then return the array's state."""
        for _ in range(_SETTLE_TRIES):
            if (state := await self._sysfs_reader.run(self._running)).sync_action == IDLE:
                return state
            await asyncio.sleep(_SETTLE_PAUSE_S)
        return await self._sysfs_reader.run(self._running)

    async def _require_complete_local_leg(self) -> None:
        """Raise OSError unless the local leg can run alone: it needs a slot and no unfinished resync."""
        leg = (await self._read_local_leg()).superblock
        if leg.slot is None:
            raise self._error(f"{self.disk} has no slot in the array: it is a spare or is marked as faulty")
        if leg.is_recovering:
            raise self._error(f"{self.disk} holds inconsistent data: a resync to it was never finished")

    async def _undo_interrupted_rollback(self) -> None:
        """Make md accept the bitmap of the stopped local leg if it is one event behind (see bitmap.py)."""
        leg = await self._read_local_leg()
        if leg.bitmap is not None and leg.bitmap.header.events < leg.superblock.events:
            await self._blocking.run(lambda: _advance_bitmap(self.disk, leg.superblock))

    async def _make_portable(self, path: str) -> None:
        """Make every kernel accept the superblock of a leg that is about to join (see portability.py)."""
        leg = await self._require_leg(path)
        await self._blocking.run(lambda: remove_block_size(path, leg.superblock))

    async def _require_dirty(self, chunks: Chunks) -> None:
        """Raise OSError unless all `chunks` are dirty in the bitmap on the local disk.

        The kernel silently ignores bitmap input that it cannot parse, so only the disk shows the result.
        """
        leg = await self._read_local_leg()
        if leg.bitmap is None:
            raise self._error(f"{self.disk}: {leg.problem}")
        if missing := chunks - leg.bitmap.dirty:
            raise self._error(
                f"cannot schedule chunks for a resync: md did not mark {len(missing)} "
                f"of {len(chunks)} chunks dirty in the bitmap"
            )

    async def _read_local_leg(self) -> Leg:
        return await self._require_leg(self.disk)

    async def _require_leg(self, path: str) -> Leg:
        found = await self._read_metadata(Path(path))
        if isinstance(found, NoLeg):
            raise self._error(f"{path}: {found.problem}")
        if found.superblock.array_uuid != self.uuid:
            raise self._error(f"{path} is a leg of another array, {found.superblock.array_uuid}")
        return found

    async def _device_bytes(self, path: str) -> int:
        return await self._sysfs_reader.run(lambda: device_size_bytes(Path(path)))

    async def _attribute(self, attribute: str) -> str:
        return await self._sysfs_reader.run(lambda: (self._md_directory() / attribute).read_text().strip())

    async def _read_metadata(self, device: Path) -> Leg | NoLeg:
        return await read_leg(self._reader(str(device)))

    def _reader(self, path: str) -> Read:
        return DeviceReader(Path(path), self._blocking)

    async def _is_started(self) -> bool:
        state = await self.state()
        return state is not None and state.is_started

    async def _require_absent(self, device: str) -> None:
        if await self._member(device) is not None:
            raise self._error(f"another program has added {device} to the array, so it is attached again")

    async def _require_member(self, device: str) -> MemberState:
        if (member := await self._member(device)) is None:
            raise self._error(f"{device} has left the array while it was being added")
        return member

    async def _member(self, device: str) -> MemberState | None:
        state = await self.state()
        return state.member(device) if state else None

    async def _set_member_state(self, device: str, value: str) -> None:
        member = await self._member(device)
        await self._write(f"dev-{(member and member.wrapper) or device}/state", value)

    @asynccontextmanager
    async def _as_member(self, path: str) -> AsyncIterator[str]:
        """Provide the device that mdadm must add to the array for the leg at `path`."""
        yield path

    @asynccontextmanager
    async def _frozen(self) -> AsyncIterator[None]:
        try:
            await self.freeze()  # Inside `try`, because a freeze that times out may still take effect.
            yield
        finally:
            await self.thaw()

    def _read(self) -> ArrayState | None:
        block = find(self.uuid, kernel_name(self.disk), self._sys_block)
        return None if block is None else read_state(block)

    def _running(self) -> ArrayState:
        if (state := self._read()) is None:
            raise self._error("the array is not running")
        return state

    def _md_directory(self) -> Path:
        if (block := find(self.uuid, kernel_name(self.disk), self._sys_block)) is None:
            raise self._error("the array is not running")
        return block / "md"

    async def _write(self, attribute: str, value: str) -> None:
        await self._blocking.run(lambda: _write(self._md_directory() / attribute, value))

    async def _manage(self, *argv: str) -> None:
        state = await self._sysfs_reader.run(self._running)
        await self._mdadm("--manage", f"/dev/{state.name}", *argv)

    async def _mdadm(self, *argv: str) -> None:
        if file_labels.is_enabled():
            # The agent's mdadm would create this directory with a label that the host's own cannot use.
            await asyncio.to_thread(file_labels.make_directories, _MDADM_RUNTIME, 0o755)
        with explained_by_kernel(r"^md[\d:/]"):
            await self._run("mdadm", *argv, env=_MDADM_ENV)

    def _error(self, reason: str) -> OSError:
        return OSError(errno.EIO, f"{self.device}: {reason}")


def _advance_bitmap(path: str, leg: Superblock) -> None:
    """Give the bitmap on `path` the event counter of its superblock `leg`, by changing a single sector."""
    assert leg.bitmap_at_bytes is not None
    with open_disk(path) as disk:
        if parse_superblock(disk.read(SUPERBLOCK_AT, SUPERBLOCK_BYTES)) != leg:
            raise disk.error("cannot repair the bitmap: the leg has changed since it was read")
        start, skip = split_offset(leg.bitmap_at_bytes)
        block = disk.read(start, 4 * KIB)
        disk.write(start, block[:skip] + with_events(block[skip:], leg.events))


def _bitmap_options(size_bytes: int, chunk_bytes: int) -> tuple[str, ...]:
    delay_s = clear_delay_s(size_bytes, chunk_bytes)
    return "--bitmap=internal", f"--bitmap-chunk={chunk_bytes // KIB}K", f"--delay={delay_s}"


def _chunks_from(offset_bytes: int, state: ArrayState) -> Chunks:
    """Return all bitmap chunks from the one that contains `offset_bytes` to the end of the array."""
    return Chunks(((offset_bytes // state.chunk_bytes, (state.size_bytes - 1) // state.chunk_bytes),))


def _write(attribute: Path, value: str) -> None:
    assert len(value) < WRITE_LIMIT
    descriptor = os.open(attribute, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, value.encode())
    finally:
        os.close(descriptor)
