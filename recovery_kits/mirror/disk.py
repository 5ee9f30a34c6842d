"""Classification of this node's disk: a leg of this mirror, blank, or something that must not be overwritten.

Invariants:
- A disk that is neither blank nor a leg of this mirror is not served and not written to. Only an operator's
  command (`wipe`, or `create` with overwrite) makes it blank.
- A disk is blank if its first MiB is zero and wipefs(8) finds no signature. The rest cannot be required to be
  zero, because `wipe` and Terraform's first boot zero only the first MiB.
- A disk with a conversion label is classified by the header that the label points to, without a mapping.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from enum import Enum
from uuid import UUID

from recovery_kits.contract import CommandFailed, Run
from recovery_kits.mirror.convert.filesystems import (
    CONVERTIBLE,
    Filesystem,
    UnsupportedFilesystemError,
    parse_filesystem,
)
from recovery_kits.mirror.convert.layout import BLOCK, Layout, parse_label
from recovery_kits.mirror.md.leg import Leg, Read, read_leg
from recovery_kits.mirror.md.superblock import Instead, NoLeg

BLANK_BYTES = 1 << 20
_BITMAP_START = b"bitm\x04\0\0\0"  # the magic and version of md's bitmap; the array's UUID follows


class DiskContent(Enum):
    """The kind of content on a disk."""

    LEG = "leg"  # of this mirror
    BLANK = "blank"
    FOREIGN = "foreign"  # a known signature, or the wrong disk
    UNRECOGNISED = "unrecognised"  # no signature: a new encrypted volume, or raw or encrypted data
    UNREADABLE = "unreadable"


@dataclass(frozen=True)
class FoundDisk:
    """The result of inspecting a disk."""

    holds: DiskContent
    why: str = ""  # the reason why it is neither a leg nor blank
    leg: Leg | None = None
    layout: Layout | None = None  # of a converted disk that this mirror may use
    filesystem: Filesystem | None = None  # the disk's only content, of a type that can be converted

    @property
    def is_converted(self) -> bool:
        """Whether the disk is a leg that was converted from a filesystem."""
        return self.holds is DiskContent.LEG and self.layout is not None


async def inspect_disk(device: str, array_uuid: UUID, read: Read, run: Run) -> FoundDisk:
    """Classify the content of `device`, which `read` reads. Changes nothing."""
    try:
        if (layout := parse_label(await read(0, BLOCK))) is not None:
            read = layout.header_reader(read)
        found = await read_leg(read)
        if isinstance(found, NoLeg):
            if layout is not None:
                return await _inspect_converted_without_leg(
                    found, device, array_uuid, read=read, layout=layout
                )
            return await _inspect_without_leg(found, device, array_uuid, read=read, run=run)
    except OSError as error:  # no such device, no such program, an error of the disk, or no answer from it
        return FoundDisk(DiskContent.UNREADABLE, f"{device} can't be read: {error}")
    except CommandFailed as error:
        return FoundDisk(DiskContent.UNREADABLE, str(error))
    if found.superblock.array_uuid == array_uuid:
        return FoundDisk(DiskContent.LEG, leg=found, layout=layout)
    return FoundDisk(
        DiskContent.FOREIGN, f"{device} is a leg of another array, {found.superblock.array_uuid}"
    )


async def _inspect_without_leg(
    found: NoLeg, device: str, array_uuid: UUID, *, read: Read, run: Run
) -> FoundDisk:
    if found.what is Instead.DAMAGED:
        return FoundDisk(DiskContent.FOREIGN, f"{device}: {found.why}")
    if kinds := await _signatures(device, run):
        why, filesystem = f"{device} holds {', '.join(kinds)}", None
        if len(kinds) == 1 and kinds[0] in CONVERTIBLE:
            try:
                filesystem = parse_filesystem(await read(0, BLOCK))
            except UnsupportedFilesystemError as error:
                why += f" ({error})"
        return FoundDisk(DiskContent.FOREIGN, why, filesystem=filesystem)
    if found.what is Instead.BLANK:
        head = await read(0, BLANK_BYTES)
        # The source zeroes a leg's superblock before a full copy. If it stops there, the bitmap remains.
        if head.count(0) == len(head) or _BITMAP_START + array_uuid.bytes in head:
            return FoundDisk(DiskContent.BLANK)
    return FoundDisk(
        DiskContent.UNRECOGNISED,
        f"{device} has unrecognised content: a new encrypted volume looks like this, but so does raw or "
        "encrypted data",
    )


async def _inspect_converted_without_leg(
    found: NoLeg, device: str, array_uuid: UUID, *, read: Read, layout: Layout
) -> FoundDisk:
    """Accept a missing superblock only if the source zeroed it before a full copy."""
    if found.what is Instead.BLANK and _BITMAP_START + array_uuid.bytes in await read(0, BLANK_BYTES):
        return FoundDisk(DiskContent.BLANK, layout=layout)
    why = f"{device} holds a converted filesystem, but the mirror's header is damaged: {found.why}"
    return FoundDisk(DiskContent.FOREIGN, why)


async def _signatures(device: str, run: Run) -> tuple[str, ...]:
    """Return the types of filesystem, partition table and so on that wipefs(8) finds."""
    printed = await run("wipefs", "--no-act", "--json", "--", device)
    found = json.loads(printed)["signatures"] if printed.strip() else []
    return tuple(sorted({str(signature["type"]) for signature in found}))
