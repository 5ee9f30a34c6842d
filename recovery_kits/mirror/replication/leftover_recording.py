"""Ends a recording of missed blocks that an agent of release 0.4.0 to 0.7.0 has left on a running array.

In a recording, the leg of an absent target leads to a recorder process, which acknowledges writes and only
notes their position in a record under /run. The array is frozen, and has an extra slot that stays empty. For
a returned target, a copier process sends the recorded blocks. The recorder outlives its agent.

Invariants:
- The recorded leg is never in sync, whatever md reports. It is failed, and then gets an ordinary resync.
- md keeps the bit of every chunk in the record before the array is thawed or the record is deleted.
- A mark that requires a full resync stays, both in the source's state file and on a leg (see md/gap_mark.py).
- No leg is added or removed before `end` has returned, because removing the extra slot would then renumber
  the remaining legs.
"""

import asyncio
import errno
import re
import shutil
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from agent.decoding import decode_json
from agent.system.blocking import BlockingRunner
from recovery_kits.mirror.md.array import Array
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.sysfs import FROZEN, SYS_BLOCK, WRITE_LIMIT, ArrayState, MemberState
from recovery_kits.mirror.relay.backlog import is_record_locked
from recovery_kits.mirror.relay.termination import kill_relays
from recovery_kits.mirror.replication.link import Link, fail_leg
from recovery_kits.mirror.spec import MirrorSpec

_CHUNKS_AT = 16  # From this offset, a record has one byte for each chunk of md's bitmap.
_NONZERO_RUN = re.compile(rb"[^\0]+")
_SAFE_MODE_DELAY_S = "0.2"  # md's default for the idle time after which it marks an array as clean.
_BUSY_TRIES, _BUSY_PAUSE_S = 1_000, 0.005
_POLL_INTERVAL_S, _TIMEOUT_S = 0.05, 30.0


class Subject(msgspec.Struct, frozen=True):
    """The array and the leg that a record describes, as they were when the target left."""

    device: str
    membership: int  # See `MemberState.membership`.
    legs: int
    size_bytes: int
    chunk_bytes: int


def read_subject(directory: Path) -> Subject | None:
    """Return the subject of the record in `directory`, or None if it is missing or invalid."""
    try:
        return decode_json((directory / "subject").read_bytes(), type=Subject)
    except FileNotFoundError, msgspec.DecodeError:
        return None


def read_chunks(directory: Path, subject: Subject) -> Chunks:
    """Return the chunks with a write that the record in `directory` has noted. Raises OSError.

    Return every chunk if the record is missing or truncated.
    """
    count, marks = -(-subject.size_bytes // subject.chunk_bytes), b""
    with suppress(FileNotFoundError), (directory / "record").open("rb") as file:
        file.seek(_CHUNKS_AT)
        marks = file.read(count)
    runs = _NONZERO_RUN.finditer(marks.ljust(count, b"\1"))
    return Chunks(tuple((run.start(), run.end() - 1) for run in runs))


@dataclass(frozen=True)
class _RecordedLeg:
    subject: Subject
    directory: Path | None  # None if the record is lost. md has the bits once the extra slot exists.


class LeftoverRecording:
    """The recording on one mirror's array, if it has one. The methods raise OSError and NbdError."""

    def __init__(
        self,
        spec: MirrorSpec,
        array: Array,
        *,
        links: Callable[[], Collection[Link]],
        log: Callable[[str], None],
        sys_block: Path = SYS_BLOCK,
    ) -> None:
        """Create the handle. `links` returns the links to the current and the former targets."""
        self._spec = spec
        self._array = array
        self._links = links
        self._log = log
        self._sys_block = sys_block
        self._directory = spec.runtime / ".record" / spec.tag
        self._blocking = BlockingRunner(f"the array of {spec.tag}", timeout_s=_TIMEOUT_S)
        self._lock = asyncio.Lock()
        self._leg: _RecordedLeg | None = None
        self._membership: int | None = None  # This outlasts `end`, as does a state that was read before it.

    @property
    def is_pending(self) -> bool:
        """Return whether `find` has found a recording that has not been ended yet."""
        return self._leg is not None

    def is_recorded(self, member: MemberState | None) -> bool:
        """Return whether `member` is the recorded leg, and has not been added to the array again."""
        return member is not None and member.membership == self._membership

    async def find(self, in_sync: Collection[str]) -> None:
        """Look for a recording, and delete any obsolete record. `in_sync` is the voters' in-sync set."""
        state = await self._array.state()
        self._leg = (
            None if state is None else self._find_record(state, in_sync) or self._find_extra_slot(state)
        )
        self._membership = None if self._leg is None else self._leg.subject.membership
        if self._leg is None:
            shutil.rmtree(self._directory, ignore_errors=True)

    def _find_record(self, state: ArrayState, in_sync: Collection[str]) -> _RecordedLeg | None:
        for directory in self._directory.glob("*"):
            if (subject := read_subject(directory)) is None:
                continue
            member = state.member(subject.device)
            if member is None or member.membership != subject.membership:
                continue
            # After a downgrade, release 0.3.0 resyncs the leg where it is, and leaves the record.
            was_resynced = member.in_sync and directory.name in in_sync and not _has_helper(directory)
            if not was_resynced:
                return _RecordedLeg(subject, directory)
        return None

    def _find_extra_slot(self, state: ArrayState) -> _RecordedLeg | None:
        """Recognize a recording without its record: a frozen array with a stale leg and an empty slot."""
        legs = 1 + len(self._spec.peers)
        if state.sync_action != FROZEN or state.raid_disks != legs + 1:
            return None
        if {member.slot for member in state.members} != set(range(legs)):
            return None
        match [member for member in state.members if not member.in_sync]:
            case [stale] if stale.name != self._spec.disk_name:
                subject = Subject(stale.name, stale.membership, legs, state.size_bytes, state.chunk_bytes)
                return _RecordedLeg(subject, None)
        return None

    async def end(self) -> None:
        """Fail the recorded leg, remove the extra slot and delete the record, if there is a recording."""
        async with self._lock:
            if (leg := self._leg) is None:
                return
            await self._blocking.run(lambda: kill_relays(self._directory))  # A helper locks its record too.
            state = await self._array.state()
            if state is not None and self.is_recorded(state.member(leg.subject.device)):
                await self._fail(leg)
                await self._blocking.run(lambda: self._restore_array(state.name, leg))
            await self._array.thaw()
            shutil.rmtree(self._directory, ignore_errors=True)
            self._leg = None
            self._log("ended the previous agent's recording of missed blocks; that replica needs a resync")

    async def release_writes(self, array: str) -> None:
        """Let writes continue if the previous agent and its helper were killed while they held them."""
        await self._blocking.run(lambda: _release_writes(self._sys_block / array / "md"))

    async def _fail(self, leg: _RecordedLeg) -> None:
        for link in self._links():
            link.find_device()
            if link.device == leg.subject.device:
                await fail_leg(self._array, link)
        async with asyncio.timeout(_TIMEOUT_S):
            while leg.directory and _has_helper(leg.directory):  # noqa: ASYNC110 (it is another process)
                await asyncio.sleep(_POLL_INTERVAL_S)
        await self._array.fail(leg.subject.device)  # The helper's last call may have revived the leg.

    def _restore_array(self, array: str, leg: _RecordedLeg) -> None:
        md = self._sys_block / array / "md"
        _release_writes(md)
        _write(md / "sync_action", FROZEN)
        if leg.directory is not None:
            for ranges in read_chunks(leg.directory, leg.subject).format_ranges(WRITE_LIMIT - 1):
                _write(md / "bitmap_set_bits", ranges)
        _write(md / "resync_start", "none")  # The in-sync legs are identical.
        _write(md / "safe_mode_delay", _SAFE_MODE_DELAY_S)
        if (md / "raid_disks").read_text().strip() != str(leg.subject.legs):
            _write(md / "raid_disks", str(leg.subject.legs))


def _has_helper(directory: Path) -> bool:
    try:
        return is_record_locked(directory / "record")
    except FileNotFoundError:
        return False


def _release_writes(md: Path) -> None:
    if (md / "suspend_hi").read_text().strip() != "0":
        _write(md / "suspend_hi", "0")


def _write(attribute: Path, value: str) -> None:
    """Set an attribute of md, and retry for a few seconds while md is busy."""
    for retries_left in reversed(range(_BUSY_TRIES)):
        try:
            attribute.write_text(value)
        except OSError as error:
            if error.errno != errno.EBUSY or not retries_left:
                raise OSError(error.errno, f"cannot set md's {attribute.name}: {error.strerror}") from None
            time.sleep(_BUSY_PAUSE_S)
        else:
            return
