"""What this node's own disk holds, told to the agent whenever it changes.

Keeps: until when a copy got every write is noted beside it while it counts, at least once a minute, and since
when another node's hasn't; a note about another leg is void. Nothing here decides whose copies count: the
register says that.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from agent.core.enums import Holds
from agent.system.atomic_file import replace_file
from agent.system.blocking import Blocking
from recovery_kits.contract import Tools
from recovery_kits.mirror import disk
from recovery_kits.mirror.disk import FoundDisk
from recovery_kits.mirror.md.leg import Read
from recovery_kits.mirror.md.superblock import (
    SUPERBLOCK_AT,
    SUPERBLOCK_BYTES,
    Instead,
    Superblock,
    parse_superblock,
)
from recovery_kits.mirror.operator_settings import FORMAT, understood

_NOTE_S = 60  # between two notes while it counts
_LIMIT_S = 5.0  # for the disk that the note is on

_INSTEAD = {
    disk.DiskContent.BLANK: Holds.BLANK,
    disk.DiskContent.FOREIGN: Holds.FOREIGN,
    disk.DiskContent.UNRECOGNISED: Holds.FOREIGN,
    disk.DiskContent.UNREADABLE: Holds.UNREADABLE,
}


class _Note(msgspec.Struct, frozen=True):
    leg: str = ""  # uuid of the device
    as_of_s: int = 0  # it got every write until then
    lacking: Mapping[str, int] = {}  # nodes whose copies don't count beside it, and since when


class OwnCopy:
    """This node's copy of one mirror."""

    def __init__(
        self, note: Path, read: Read, tools: Tools, clock_s: Callable[[], float] = time.time
    ) -> None:
        """`read` reads the disk; `note` is a file on another one."""
        self._path, self._read, self._tools, self._clock_s = note, read, tools, clock_s
        self._blocking = Blocking(f"the note on the copy of {tools.tag}", limit_s=_LIMIT_S)
        self._note = _Note()
        self._kept: _Note | None = None  # what of it is on disk; None: not read yet
        self._told: tuple[Holds, int] | None = None
        self.holds = Holds.UNKNOWN
        self.percent: float | None = None  # of a copy that isn't finished
        self.unrecognised = False  # the disk is foreign, but has no known signature

    def lacking_s(self, node: str) -> float | None:
        """For how long another node's copy has lacked what is written to this one; None: it doesn't."""
        since_s = self._note.lacking.get(node)
        return None if since_s is None else round(max(0, self._clock_s() - since_s), 1)

    async def glance(self) -> None:
        """See what has become of it, by the superblock alone; raises OSError."""
        try:
            found = parse_superblock(await self._read(SUPERBLOCK_AT, SUPERBLOCK_BYTES))
        except OSError:
            self._tell(Holds.UNREADABLE)
            raise
        if isinstance(found, Superblock):
            self._see(found)
        elif found.what is Instead.BLANK:
            self._tell(Holds.BLANK)
        # else it is being written at this moment, or a look at all of it will tell

    def found(self, found: FoundDisk) -> None:
        """All of the disk was looked at."""
        if found.leg is not None:
            self._see(found.leg.superblock)
        else:
            self._tell(_INSTEAD[found.holds])
            self.unrecognised = found.holds is disk.DiskContent.UNRECOGNISED

    async def load(self) -> None:
        """Read the note; one that can't be understood counts as none, and that is said."""
        if self._kept is None:
            try:
                said = understood(await self._blocking.do(self._path.read_text))
                self._note = msgspec.convert(said, _Note)
            except FileNotFoundError:
                pass
            except (OSError, ValueError, msgspec.ValidationError) as error:
                self._tools.log(f"until when this copy got every write is forgotten: {self._path}: {error}")
            self._kept = self._note

    async def keep(self) -> None:
        """Have the note on disk, if it is time."""
        if self._kept is None or self._kept == self._note:
            return
        counts = self._tools.node in self._tools.replicas.in_sync()
        known = (self._kept.leg, self._kept.lacking) == (self._note.leg, self._note.lacking)
        if counts and known and self._note.as_of_s - self._kept.as_of_s < _NOTE_S:
            return
        self._kept = note = self._note  # also if that fails: it is tried again a minute later
        text = json.dumps({"format": FORMAT, **msgspec.structs.asdict(note)})
        try:
            await self._blocking.do(lambda: replace_file(self._path, text.encode()))
        except OSError as error:
            self._tools.log(f"until when this copy got every write can't be noted: {error}")

    def _see(self, leg: Superblock) -> None:
        if leg.slot is None or leg.is_recovering:
            self._tell(Holds.PARTIAL)
            self.percent = round(100 * (leg.recovered_bytes or 0) / leg.size_bytes, 1)
            return
        if self._note.leg != str(leg.device_uuid):
            self._note = _Note(str(leg.device_uuid))
        now_s, counting = round(self._clock_s()), self._tools.replicas.in_sync()
        if self._tools.node in counting:
            others = self._tools.site.nodes.keys() - set(counting)
            lacking = {node: self._note.lacking.get(node, now_s) for node in sorted(others)}
            self._note = _Note(self._note.leg, now_s, lacking)
            self._tell(Holds.WHOLE)
        else:
            self._note = _Note(self._note.leg, self._note.as_of_s)
            self._tell(Holds.WHOLE, max(self._note.as_of_s, leg.updated_at_s))

    def _tell(self, holds: Holds, as_of_s: int = 0) -> None:
        self.holds, self.percent, self.unrecognised = holds, None, False
        if self._told != (holds, as_of_s):
            self._told = (holds, as_of_s)
            self._tools.replicas.found(holds, as_of_s)
