"""The host note: a sector in which a leg's own node describes its volume and its state directory."""

import struct
from dataclasses import dataclass
from uuid import UUID

from recovery_kits.mirror.md.superblock import SECTOR, SUPERBLOCK_AT

NOTE_AT = SUPERBLOCK_AT - 4 * SECTOR
_MAGIC = b"KAGEMUSHA-HOST1\n"
_NOTE = struct.Struct("<16s16s64sQ?Q")


@dataclass(frozen=True)
class HostNote:
    """The content of a host note. The defaults describe a leg that has none, and prove nothing."""

    leg: UUID
    volume: str = ""  # see `recovery_kits.linux.disks.volume_serial`
    unsent_serial: int = 0  # the version of the record of unsent writes, while that record lists a target
    requires_tls: bool = False
    copied_generation: int = 0  # the leg's generation when it last became the source on a copied volume

    def is_copied_to(self, volume: str) -> bool:
        """Return whether the note was written to another volume than `volume`, on which it was found."""
        return bool(self.volume and volume) and self.volume != volume


def parse_host_note(head: bytes, leg: UUID) -> HostNote:
    """Return the note in the first block of the leg with the UUID `leg`."""
    magic, owner, volume, *fields = _NOTE.unpack_from(head, NOTE_AT)
    if (magic, owner) != (_MAGIC, leg.bytes):
        return HostNote(leg)
    return HostNote(leg, volume.rstrip(b"\0").decode(errors="replace"), *fields)


def encode_host_note(note: HostNote) -> bytes:
    """Return the sector that stores `note`."""
    fields = (note.leg.bytes, note.volume.encode(), note.unsent_serial, note.requires_tls)
    return _NOTE.pack(_MAGIC, *fields, note.copied_generation).ljust(SECTOR, b"\0")
