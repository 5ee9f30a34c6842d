"""Track the state of this node's replica of a mirror, and report every change to the agent.

A record file in the state directory stores when the replica was last known to be in sync, and since when each
other node's replica has been out of sync.

Invariants:
- While the replica is in sync, the record is saved about once a minute.
- A record that belongs to a different leg (md device UUID) is discarded.
- The voters' generation is fetched before the disk is read, because a source may advance both meanwhile.
- This module never decides which replicas are in sync. The hierarchy's register, which a majority of voters
  stores, is the authority for that.
"""

import asyncio
import json
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from agent.core.enums import Holds
from agent.decoding import convert
from agent.system.blocking import BlockingRunner
from agent.system.files.atomic_file import replace_file
from recovery_kits.contract import Tools
from recovery_kits.mirror import disk
from recovery_kits.mirror.disk import FoundDisk
from recovery_kits.mirror.md.host_note import HostNote
from recovery_kits.mirror.md.leg import Leg, Read
from recovery_kits.mirror.md.superblock import (
    SUPERBLOCK_AT,
    SUPERBLOCK_BYTES,
    NoLegKind,
    Superblock,
    parse_superblock,
)
from recovery_kits.mirror.operator_settings import FORMAT, parse_state_file
from recovery_kits.sdk.generations import RecordedGeneration, find_generations

_SAVE_INTERVAL_S = 60  # between two saves of the record while the replica is in sync
_TIMEOUT_S = 5.0  # for I/O on the record file
_REPORT_TIMEOUT_S = 30.0  # for a live node's report on its disk
_REPORT_POLL_INTERVAL_S = 0.1

_HOLDS_BY_CONTENT = {
    disk.DiskContent.BLANK: Holds.BLANK,
    disk.DiskContent.FOREIGN: Holds.FOREIGN,
    disk.DiskContent.UNRECOGNISED: Holds.FOREIGN,
    disk.DiskContent.UNREADABLE: Holds.UNREADABLE,
}


class _ReplicaRecord(msgspec.Struct, frozen=True):
    leg: str = ""  # the md device UUID of the leg that this record describes
    as_of_s: int = 0  # the Unix time up to which the replica received every write
    # for each node whose replica is out of sync, the Unix time at which that began
    lacking: Mapping[str, int] = {}


class LocalReplica:
    """Tracks the content and age of this node's replica of one mirror, and reports them to the agent."""

    def __init__(
        self,
        path: Path,
        read: Read,
        tools: Tools,
        clock_s: Callable[[], float] = time.time,
        *,
        read_volume: Callable[[], str] = str,
    ) -> None:
        """Create the tracker. `read` reads the mirror's disk; `path` is the record file on another disk."""
        self._path, self._read, self._tools, self._clock_s = path, read, tools, clock_s
        self._blocking = BlockingRunner(f"the replica record of {tools.tag}", timeout_s=_TIMEOUT_S)
        self._record = _ReplicaRecord()
        self._saved: _ReplicaRecord | None = (
            None  # the record as last loaded or saved; None until it is loaded
        )
        self._reported: tuple[Holds, int, bool, bool] | None = None
        self._voters = find_generations(tools.replicas)
        self._read_volume = read_volume
        self._volume: str | None = None  # An open disk keeps its volume, so only an inspection resets this.
        self._is_behind = False
        self._is_copied = False
        self.host_note: HostNote | None = None  # None unless the disk holds a leg
        self.holds = Holds.UNKNOWN
        self.percent: float | None = None  # the progress of an unfinished resync to this replica
        self.unrecognised = False  # The disk has foreign content without a known signature.

    def out_of_sync_s(self, node: str) -> float | None:
        """Return for how many seconds the replica on `node` has been out of sync.

        Return None if that replica is not recorded as out of sync.
        """
        since_s = self._record.lacking.get(node)
        return None if since_s is None else round(max(0, self._clock_s() - since_s), 1)

    def recorded_generation(self) -> RecordedGeneration | None:
        """Return the generation that the replica has reached according to the voters, or None."""
        return self._voters.recorded_generation() if self._voters is not None else None

    def describe_rollback(self) -> str:
        """Return the reason why the in-sync set does not apply to the disk that was last read, or ""."""
        if self._is_behind:
            return "was restored to an earlier state, and may lack acknowledged writes"
        if self._voters is not None and (peers := self._voters.newer_peers()):
            relation = "is" if self._is_copied else "shares its hierarchy with"
            return f"{relation} a copied volume, which may lack writes that are on {' and '.join(peers)}"
        return ""

    async def wait_for_reports(self) -> None:
        """Wait a limited time for the disk reports on which `describe_rollback` still depends."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _REPORT_TIMEOUT_S
        while self._voters is not None and not self.describe_rollback():
            if not (nodes := " and ".join(self._voters.unreported_nodes())):
                return
            if loop.time() >= deadline:
                self._tools.log(f"the start continues without a report on the disks of {nodes}")
                return
            self._tools.progress(f"waiting for a report on the disks of {nodes}")
            await asyncio.sleep(_REPORT_POLL_INTERVAL_S)

    async def check_superblock(self) -> None:
        """Update the replica's state by reading only its notes and its md superblock. Raises OSError."""
        recorded = self.recorded_generation()
        try:
            head = await self._read(0, SUPERBLOCK_AT + SUPERBLOCK_BYTES)
        except OSError:
            self._report(Holds.UNREADABLE)
            raise
        if isinstance(found := parse_superblock(head[SUPERBLOCK_AT:]), Superblock):
            self._update_from_leg(Leg(found, None, head=head), recorded)
        elif found.kind is NoLegKind.BLANK:
            self._report(Holds.BLANK)
        # Any other content is ignored: md may be writing the superblock, and a full inspection classifies
        # a disk that is really damaged or foreign.

    def update_from_inspection(self, found: FoundDisk, recorded: RecordedGeneration | None = None) -> None:
        """Update the replica's state from the result of a full disk inspection."""
        self._volume = None
        if found.leg is not None:
            self._update_from_leg(found.leg, recorded)
        else:
            self._report(_HOLDS_BY_CONTENT[found.content])
            self.unrecognised = found.content is disk.DiskContent.UNRECOGNISED

    async def load(self) -> None:
        """Load the record file once. An unreadable or invalid file is logged and treated as missing."""
        if self._saved is None:
            try:
                fields = parse_state_file(await self._blocking.run(self._path.read_text))
                self._record = convert(fields, _ReplicaRecord)
            except FileNotFoundError:
                pass
            except (OSError, ValueError, msgspec.ValidationError) as error:
                self._tools.log(
                    f"cannot load {self._path}, so the time at which the replica was last in sync is "
                    f"unknown: {error}"
                )
            self._saved = self._record

    async def save_if_due(self) -> None:
        """Save the record if it has changed. An I/O error is logged, not raised.

        While the replica is in sync, a change of only the timestamp is saved at most once a minute.
        """
        if self._saved is None or self._saved == self._record:
            return
        in_sync = self._tools.node in self._tools.replicas.in_sync()
        only_time_changed = (self._saved.leg, self._saved.lacking) == (self._record.leg, self._record.lacking)
        if in_sync and only_time_changed and self._record.as_of_s - self._saved.as_of_s < _SAVE_INTERVAL_S:
            return
        # Treat the record as saved even if the write fails, so that the next attempt is a minute later.
        self._saved = record = self._record
        text = json.dumps({"format": FORMAT, **msgspec.structs.asdict(record)})
        try:
            await self._blocking.run(lambda: replace_file(self._path, text.encode()))
        except OSError as error:
            self._tools.log(f"cannot save the time at which the replica was last in sync: {error}")

    def _update_from_leg(self, leg: Leg, recorded: RecordedGeneration | None) -> None:
        superblock = leg.superblock
        note = leg.host_note
        if self._volume is None:
            self._volume = self._read_volume()
        behind = recorded is not None and recorded.is_newer_than(
            str(superblock.created), leg.generation.number
        )
        copied = note.is_copied_to(self._volume)
        if (behind or copied) and superblock.slot is not None and not superblock.is_recovering:
            self._record = _ReplicaRecord(str(superblock.device_uuid))  # Its time describes the lost disk.
            self._report(Holds.WHOLE, superblock.updated_at_s, behind=behind, copied=copied)
        else:
            self._update_from_superblock(superblock)
        self.host_note = note

    def _update_from_superblock(self, leg: Superblock) -> None:
        if leg.slot is None or leg.is_recovering:
            self._report(Holds.PARTIAL)
            self.percent = round(100 * (leg.recovered_bytes or 0) / leg.size_bytes, 1)
            return
        if self._record.leg != str(leg.device_uuid):
            self._record = _ReplicaRecord(str(leg.device_uuid))
        now_s, in_sync = round(self._clock_s()), self._tools.replicas.in_sync()
        if self._tools.node in in_sync:
            others = self._tools.site.nodes.keys() - set(in_sync)
            stale_since = {node: self._record.lacking.get(node, now_s) for node in sorted(others)}
            self._record = _ReplicaRecord(self._record.leg, now_s, stale_since)
            self._report(Holds.WHOLE)
        else:
            self._record = _ReplicaRecord(self._record.leg, self._record.as_of_s)
            self._report(Holds.WHOLE, max(self._record.as_of_s, leg.updated_at_s))

    def _report(self, holds: Holds, as_of_s: int = 0, *, behind: bool = False, copied: bool = False) -> None:
        self.holds, self.percent, self.unrecognised = holds, None, False
        self._is_behind = behind
        self._is_copied = copied
        self.host_note = None
        if self._reported == (holds, as_of_s, behind, copied):
            return
        self._reported = (holds, as_of_s, behind, copied)
        if self._voters is not None and (behind or copied):
            self._voters.found_restored(as_of_s, behind=behind, copied=copied)
        else:
            self._tools.replicas.found(holds, as_of_s)
