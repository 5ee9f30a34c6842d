"""The agent's side of a recording: starts it, adopts it after a restart, advances it and ends it.

Invariants:
- A mirror has at most one recording, and only while the voters have excluded that replica.
- While md trusts the recorder, every possible next source has a durable mark that requires a full resync of
  the target. The marks are lifted only after md has been made to keep the bits of all recorded writes.
- `end` is valid in every phase, and leaves the leg to an ordinary bitmap resync.
- No leg is added or removed before `end` has returned, because removing the extra slot would then renumber
  the remaining legs.
"""

from __future__ import annotations

import asyncio
import errno
import shutil
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path

from recovery_kits.contract import CommandFailed
from recovery_kits.mirror.md.array import Array, ArrayState
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.gap_mark import write_gap_mark
from recovery_kits.mirror.md.geometry import MIB
from recovery_kits.mirror.md.leg import Leg, read_direct
from recovery_kits.mirror.md.recognition import leg_mismatch
from recovery_kits.mirror.md.superblock import (
    SECTOR,
    SUPERBLOCK_AT,
    SUPERBLOCK_BYTES,
    Feature,
    NoLeg,
    parse_superblock,
    with_feature,
)
from recovery_kits.mirror.md.sysfs import IDLE
from recovery_kits.mirror.nbd.negotiation import Session
from recovery_kits.mirror.recording import kernels
from recovery_kits.mirror.recording.controls import MdControls
from recovery_kits.mirror.recording.launcher import HelperLauncher
from recovery_kits.mirror.recording.program import COPIER, RECORDER
from recovery_kits.mirror.recording.record import BlockRecord, Phase, Subject
from recovery_kits.mirror.relay.backlog import is_record_locked
from recovery_kits.mirror.relay.termination import kill_relays
from recovery_kits.mirror.replication.link import Link
from recovery_kits.mirror.replication.unsent import UnsentWrites
from recovery_kits.mirror.spec import MirrorSpec

_MIN_CHUNK_BYTES = MIB  # With smaller chunks, md's own bitmap is precise enough.
# The kernel resends a request to the recorder only after a second, which would exceed a shorter `dead_after`.
_MIN_DEAD_AFTER_MS = 2_000
_MIN_SAVING = 4  # The copier reads each block twice, and md's sequential copy is faster.
_POLL_INTERVAL_S, _TIMEOUT_S = 0.05, 30.0
_RESEND_DELAY_S = 1.5  # The kernel resends an unanswered request only when its timer expires.
_SPARE_INTERVAL_S = 1.0
_FAIL_WAIT_S = 0.05
_INCOMPLETE = Feature.RECOVERY_OFFSET | Feature.RECOVERY_BITMAP  # md's mark of an unfinished bitmap resync.


class Recording:
    """The recording of one mirror, if it has one. The methods raise OSError, NbdError and CommandFailed."""

    def __init__(
        self,
        spec: MirrorSpec,
        array: Array,
        *,
        helpers: HelperLauncher,
        unsent: UnsentWrites,
        create_link: Callable[[str], Link],
        log: Callable[[str], None],
    ) -> None:
        self._spec, self._array, self.helpers, self._unsent = spec, array, helpers, unsent
        self._create_link, self._log = create_link, log
        self._directory = spec.runtime / ".record" / spec.tag
        self._unstable_markers = spec.runtime / ".unstable"
        self._lock = asyncio.Lock()
        self._copier: socket.socket | None = None  # The copier exits when this socket is closed.
        self.record: BlockRecord | None = None

    @property
    def node(self) -> str | None:
        """Return the target whose missed writes are recorded or being delivered."""
        return None if self.record is None else self.record.directory.name

    def adopt(self, in_sync: Collection[str]) -> None:
        """Open the record that a previous run of the agent has left, unless the leg has moved on without it.

        `in_sync` is the voters' latest in-sync set.
        """
        self.stop_copier()
        self.record = None
        for path in self._directory.glob("*/subject"):
            with suppress(OSError):
                record = BlockRecord(path.parent)
                was_resynced = path.parent.name in in_sync
                if _is_current(record) and (_controls(record).is_frozen() or not was_resynced):
                    self.record = record
        if self.record is None:
            self._delete()

    def stop_copier(self) -> None:
        """Make the copier exit. Another one can continue its work."""
        if self._copier is not None:
            self._copier.close()
            self._copier = None

    async def keep_ready(self, read_state: Callable[[], ArrayState | None]) -> None:
        """Load a spare recorder whenever a recording could start. Cancellation also stops the copier."""
        try:
            while True:
                if (state := read_state()) is not None and self.can_start(state):
                    try:
                        await self.helpers.prepare_recorder()
                    except (OSError, CommandFailed) as error:
                        self._log(f"cannot start a spare recorder: {str(error) or 'timed out'}")
                        await asyncio.sleep(_TIMEOUT_S)
                await asyncio.sleep(_SPARE_INTERVAL_S)
        finally:
            self.helpers.dismiss_spare()
            self.stop_copier()

    def note_unstable_pages(self, state: ArrayState) -> None:
        """Rule out recordings until the array restarts, if an earlier release ran it without stable writes.

        A filesystem adopts that setting only when it is mounted. Without it, a resent write can differ from
        the local disk's data, and the recorder would never acknowledge it.
        """
        with suppress(FileNotFoundError):  # The array has stopped.
            if MdControls(state.name).read("../queue/stable_writes") == "0":
                self._unstable_markers.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._unstable_marker(state).touch()

    def _unstable_marker(self, state: ArrayState) -> Path:
        return self._unstable_markers / str(MdControls(state.name).membership(self._spec.disk_name))

    def is_supported(self, state: ArrayState) -> bool:
        """Return whether the kernel, `dead_after`, the chunk size and the mount permit a useful recording."""
        return (
            kernels.can_record(kernels.read_version())
            and self._spec.dead_after_ms >= _MIN_DEAD_AFTER_MS
            and state.chunk_bytes >= _MIN_CHUNK_BYTES
            and not (state.is_fine or state.is_wrapped)
            and not self._unstable_marker(state).exists()
        )

    def can_start(self, state: ArrayState) -> bool:
        """Return whether recording is enabled and supported, and the array is complete and idle."""
        return (
            self.record is None
            and self._spec.fast_resync
            and self.is_supported(state)
            and not self._lock.locked()
            and not self.helpers.hold_lock.locked()
            and state.sync_action == IDLE
            # A release before 0.3.0 could not take over while `complete` replaces the bitmap.
            and all(self._create_link(node).has_current_server for node in self._spec.peers)
            and _count_healthy(state) == state.raid_disks == 1 + len(self._spec.peers)
        )

    async def start(self, link: Link, state: ArrayState) -> None:
        """Replace the excluded target behind `link` with a recorder. After a failure, call `end`."""
        async with asyncio.timeout(self.helpers.limit_s + _RESEND_DELAY_S), self._lock:
            await self._unsent.stop_relay(link.node)
            local = await self._array.read_member(self._spec.disk_name)
            record = await self.helpers.run_blocking(lambda: self._create_record(link, state, local))
            self.record = record
            await self._unsent.require_full_resync(link.node)
            await self._mark_other_targets(state, record.subject, record.subject.slot)
            with await self.helpers.start(RECORDER, str(record.directory)) as sock:
                await link.divert(sock)
            await _wait_until(lambda: record.phase is Phase.RECORDING or not _has_helper(record))
            if record.phase is not Phase.RECORDING:
                raise OSError(record.read_error() or "the recorder has exited")
        await self._unsent.clear(link.node)
        await self._mark_other_targets(state, record.subject, None)

    async def _mark_other_targets(self, state: ArrayState, subject: Subject, slot: int | None) -> None:
        """Write or remove the gap marks. In async mode, a takeover resyncs every target in full anyway."""
        for leg in state.members:
            if self._spec.mode == "sync" and leg.in_sync and leg.name not in {subject.local, subject.device}:
                await self.helpers.run_blocking(partial(write_gap_mark, f"/dev/{leg.name}", slot))

    def find_problem(self, state: ArrayState) -> str:
        """Return the reason why the recording cannot continue, or ""."""
        assert self.record is not None
        record, subject = self.record, self.record.subject
        # A helper sets the next phase before it exits, so the lock is tested first.
        has_helper, phase = _has_helper(record), record.phase
        if not _is_current(record) or self.node not in self._spec.peers:
            return "the leg has left the array"
        if _count_healthy(state, without=subject.device) != len(self._spec.peers):
            return "another replica is out of sync too"
        is_optional = phase is Phase.COMPLETE or (phase is Phase.COPYING and self._copier is None)
        if phase in {Phase.STARTING, Phase.SWITCHING} or not (has_helper or is_optional):
            return record.read_error() or f"it was interrupted while {phase.name.lower()}"
        try:
            if phase is not Phase.COMPLETE and not _controls(record).is_frozen():
                return "another program has changed the array"
            _controls(record).require_working(subject.device)
        except OSError as error:
            # The copier marks the leg as faulty for a moment while it finishes.
            return "" if phase is Phase.FINISHING or phase is not record.phase else str(error)
        return ""

    def find_obstacle(self, local: Leg, remote: Leg | NoLeg) -> str:
        """Return the reason why the returned disk `remote` does not get just the recorded blocks, or ""."""
        record = self._require_record()
        subject = record.subject
        departed = parse_superblock(bytes.fromhex(subject.superblock))
        if isinstance(departed, NoLeg) or local.bitmap is None:
            return "the metadata of the source's leg is unreadable"
        if mismatch := leg_mismatch(Leg(departed, None), remote, subject.slot):
            return mismatch
        assert isinstance(remote, Leg)
        found = remote.superblock
        expected = (departed.created, departed.device_in_slot(subject.slot), subject.data_offset_bytes)
        if (found.created, found.number, found.data_offset_bytes) != expected:
            return "the target's disk has changed since it left"
        if (
            found.events < subject.min_events
            or found.is_in_full_resync
            or found.size_bytes != departed.size_bytes
        ):
            return "the target's disk is older than the one that left"
        if _MIN_SAVING * record.missing_bytes >= len(local.bitmap.dirty) * subject.chunk_bytes:
            return "a bitmap resync is just as fast"
        return ""

    async def switch(self, link: Link, session: Session, local: Leg) -> None:
        """Replace the recorder with `session`, whose disk has no obstacle."""
        async with self._lock:
            record = self._require_record()
            md = _controls(record)
            dirty = Chunks() if local.bitmap is None else local.bitmap.dirty

            def remove_extra_slot() -> None:
                md.write("raid_disks", record.subject.legs)
                md.mark_needed(dirty | record.chunks())  # This also writes the bitmap to the target.

            superblock = await session.read(SUPERBLOCK_AT, SUPERBLOCK_BYTES)
            await session.write(SUPERBLOCK_AT, with_feature(superblock, _INCOMPLETE))
            async with self.helpers.writes_held(record.subject.array):
                record.enter(Phase.SWITCHING)  # Until here, a failed attempt can be repeated.
                with link.replacing():
                    async with asyncio.timeout(self.helpers.limit_s):
                        if link.async_directory is not None:
                            await self._unsent.use_record(link.node, link.async_directory)
                        await self._kill_helper()
                        await link.wait_until_dead()
                        await link.replace(session)
                await self.helpers.run_blocking(remove_extra_slot)
            record.enter(Phase.COPYING)

    @property
    def needs_copier(self) -> bool:
        """Return whether blocks remain to be copied, and this agent has not started a copier."""
        return self.record is not None and self.record.phase is Phase.COPYING and self._copier is None

    async def start_copier(self) -> None:
        """Start to copy the recorded blocks in the background."""
        async with self._lock:
            record = self._require_record()
            await self._kill_helper()
            self._copier = await self.helpers.start(COPIER, str(record.directory))

    async def complete(self) -> None:
        """Let md declare the leg in sync, and replace the bitmap, whose bits only a resync would clear."""
        async with self._lock:
            record = self._require_record()
            md, device = _controls(record), record.subject.device

            def is_recovered() -> bool:
                md.require_working(device)
                return md.is_in_sync(device) and md.read("sync_action") == IDLE

            await self._array.thaw()
            await _wait_until(is_recovered)
            if md.read("degraded") == "0":
                try:
                    await self.helpers.run_blocking(md.keep_active)  # md suspends the array for a new bitmap.
                    await self._array.renew_bitmap(record.subject.chunk_bytes)
                finally:
                    md.allow_clean()
            self._delete()

    async def end(self, reason: str) -> None:
        """Fail the recorded leg, restore the array's settings and delete the record, if there is one."""
        async with self._lock:
            if (record := self.record) is None:
                return
            node = record.directory.name
            self.stop_copier()
            await self._kill_helper()
            if _is_current(record):
                await fail_leg(self._array, self._create_link(node), record.subject.device)
                await _wait_until(lambda: not _has_helper(record))
                await self._array.fail(record.subject.device)  # The helper's last call may have revived it.
                await self.helpers.run_blocking(lambda: _restore_array(record))
                if record.phase <= Phase.RECORDING:
                    await self._unsent.clear(node)
                with suppress(OSError):  # A remaining mark can only cause a needless full resync.
                    if record.phase is Phase.STARTING and (state := await self._array.state()):
                        await self._mark_other_targets(state, record.subject, None)
            await self._array.thaw()
            self._delete()
            self._log(f"{node}: the record of missed blocks was discarded in favour of md's bitmap: {reason}")

    def _create_record(self, link: Link, state: ArrayState, local: Leg) -> BlockRecord:
        md, device = MdControls(state.name), link.device
        if md.read("resync_start") != "none":
            raise OSError(errno.EBUSY, "md has an unfinished resync")
        if (unsent := self._unsent.unsent_regions(link.node)) is None or local.bitmap is None:
            raise OSError(errno.ENODATA, "the writes that the target already lacks are unknown")
        lacks_superblock = any(first <= SUPERBLOCK_AT for first, _ in unsent)
        subject = Subject(
            array=state.name,
            local=self._spec.disk_name,
            device=device,
            membership=md.membership(device),
            slot=int(md.read(f"dev-{device}/slot")),
            legs=state.raid_disks,
            size_bytes=state.size_bytes,
            data_offset_bytes=int(md.read(f"dev-{device}/offset")) * SECTOR,
            chunk_bytes=state.chunk_bytes,
            superblock=read_direct(Path(self._spec.leg), SUPERBLOCK_AT, SUPERBLOCK_BYTES).hex(),
            min_events=local.bitmap.header.events_cleared - lacks_superblock,
        )
        writes = ((first, last - first + 1) for first, last in unsent)
        shutil.rmtree(self._directory, ignore_errors=True)
        return BlockRecord.create(self._directory / link.node, subject, writes)

    def _require_record(self) -> BlockRecord:
        if self.record is None:
            raise OSError(errno.ECANCELED, "the recording has ended")
        return self.record

    async def _kill_helper(self) -> None:
        await self.helpers.run_blocking(lambda: kill_relays(self._directory))

    def _delete(self) -> None:
        self.stop_copier()
        self.record = None
        shutil.rmtree(self._directory, ignore_errors=True)


async def fail_leg(array: Array, link: Link, device: str) -> None:
    """Fail a leg in md and disconnect it, so that its waiting requests continue with the other legs."""
    failing = asyncio.ensure_future(array.fail(device))
    try:
        await asyncio.wait({failing}, timeout=_FAIL_WAIT_S)  # md may block until the pending requests fail.
        await link.disconnect()
        await failing
    finally:
        failing.cancel()


def _restore_array(record: BlockRecord) -> None:
    md = _controls(record)
    md.release_writes()
    md.write("sync_action", "frozen")
    md.mark_needed(record.chunks())
    md.allow_clean()
    if md.read("raid_disks") != str(record.subject.legs):
        md.write("raid_disks", record.subject.legs)


def _controls(record: BlockRecord) -> MdControls:
    return MdControls(record.subject.array)


def _is_current(record: BlockRecord) -> bool:
    return _controls(record).membership(record.subject.device) == record.subject.membership


def _has_helper(record: BlockRecord) -> bool:
    try:
        return is_record_locked(record.path)
    except OSError:
        return False


def _count_healthy(state: ArrayState, without: str = "") -> int:
    return sum(leg.in_sync and not leg.bad_blocks for leg in state.members if leg.name != without)


async def _wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 (another process or the kernel changes the condition)
            await asyncio.sleep(_POLL_INTERVAL_S)
