"""Checks a node's state directory and volume against the host note on its leg, and maintains that note.

The state directory is on the root volume, which can be replaced or restored without the mirror's disk.

Invariants:
- If the record of unsent writes is older than the note, or the leg is on a copy of its volume, the leg may
  differ from the others anywhere. Whichever becomes the target then gets a full resync.
- A file is durable before the note refers to it, so a crash never looks like lost state.
- A copied leg adopts its new volume only as the source, and then notes the generation of the copy.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from agent.system.blocking import DiskRunner
from recovery_kits.linux.disks import volume_serial
from recovery_kits.mirror.encryption import Encryption
from recovery_kits.mirror.md.first_block import write_sector
from recovery_kits.mirror.md.host_note import NOTE_AT, HostNote, encode_host_note
from recovery_kits.mirror.replication.unsent import UnsentWrites
from recovery_kits.mirror.spec import MirrorSpec

_TIMEOUT_S = 5.0


class HostState:
    """The link between one mirror's files in the state directory and the local leg."""

    def __init__(
        self, spec: MirrorSpec, unsent: UnsentWrites, encryption: Encryption, log: Callable[[str], None]
    ) -> None:
        self._spec = spec
        self._unsent = unsent
        self._encryption = encryption
        self._log = log
        self._disk = DiskRunner(_TIMEOUT_S)
        self._lock = asyncio.Lock()
        self._source_note: HostNote | None = None  # None unless this node is the source.
        self._checked: tuple[HostNote, bool] | None = None  # A target polls, and skips unchanged input.
        unsent.after_save = self.update_source_note

    async def check_as_source(self, note: HostNote, generation: int) -> None:
        """Repair the loaded state before a target is attached. Raises OSError."""
        self._source_note = None
        volume = volume_serial(self._spec.disk)
        await self._repair(note, volume)
        if note.is_copied_to(volume):
            note = replace(note, copied_generation=generation)
        self._source_note = await self._write(note, volume or note.volume)

    async def check_as_target(self, note: HostNote, *, is_served: bool) -> str:
        """Repair the loaded state for a leg that is served, and return `Export.undrained`. Raises OSError."""
        self._source_note = None
        if not is_served or self._checked != (note, self._encryption.required):
            volume = volume_serial(self._spec.disk)
            await self._repair(note, volume)
            written = await self._write(note, note.volume or volume, is_served=is_served)
            self._checked = (written, self._encryption.required)
        return self._unsent.undrained

    async def update_source_note(self) -> None:
        """Bring a source's note up to date after a change of its files."""
        async with self._lock:
            if (note := self._source_note) is not None:
                self._source_note = await self._write(note, note.volume)

    async def _repair(self, note: HostNote, volume: str) -> None:
        if note.requires_tls and self._encryption.configured is None and not self._encryption.required:
            await self._encryption.require_tls()
        if note.is_copied_to(volume):
            reason = f"{self._spec.disk} is a copy of the volume {note.volume}"
        elif self._unsent.serial_for(note.leg) < note.unsent_serial:
            reason = "the record of unsent writes in the state directory is missing or outdated"
        else:
            return
        await self._unsent.load(note.leg)
        if any(self._unsent.unsent_regions(node) is not None for node in self._spec.peers):
            self._log(f"{reason}, so the next resync from or to this node is a full one")
            await self._unsent.require_full_resync(*self._spec.peers)

    async def _write(self, found: HostNote, volume: str, *, is_served: bool = False) -> HostNote:
        """Update the note `found` and return the result. A failure is only logged, and stops no service."""
        try:
            has_unsent = self._unsent.undrained == str(found.leg)
            note = replace(
                found,
                volume=volume,
                unsent_serial=await self._unsent.ensure_serial() if has_unsent else 0,
                requires_tls=found.requires_tls or self._encryption.required,
            )
            is_written = note != found and await self._disk.run(
                lambda: write_sector(self._spec.leg, NOTE_AT, encode_host_note(note), is_served=is_served)
            )
        except OSError as error:
            self._log(f"cannot record this node's state on {self._spec.disk}: {error}")
            return found
        return note if is_written else found
