"""Parser for the md version 1.2 superblock, which is stored 4 KiB from the start of each leg.

Invariants:
- No field is trusted until the magic number, the version and the checksum have been verified.
- Invalid input never raises an exception. The result is a `NoLeg` that describes the content instead.

Sources of the layout: the kernel's include/uapi/linux/raid/md_p.h (struct mdp_superblock_1), and
drivers/md/md.c (calc_sb_1_csum, super_1_sync).
"""

import struct
from dataclasses import dataclass
from enum import Enum, IntFlag
from typing import Final
from uuid import UUID, uuid4

SUPERBLOCK_AT: Final = 4096  # byte offset from the start of the leg
SUPERBLOCK_BYTES: Final = 4096
SECTOR: Final = 512

_MAGIC = 0xA92B4EFC
_HEADER = struct.Struct(
    "<III4x16s32sQIIQIIi"  # magic, version, features, array UUID, name, ctime, level … bitmap offset
    # (reshape), data offset, data size, superblock and recovery offsets, number, UUID, flags
    "28xQQQQI4x16sB"
    "xHi"  # size and offset of the bad block log
    "QQQII32x"  # update time, events, resync offset, checksum, length of the role table
)
_FEATURES_AT, _CHECKSUM_AT, _ROLE_COUNT_AT = 8, 216, 220
_LEVEL_AT, _RAID_DISKS_AT, _SUPER_OFFSET_AT = 72, 92, 144
_DATA_SIZE_AT, _RECOVERY_OFFSET_AT = 136, 152
_BAD_BLOCK_LOG_BYTES = 4096
_ROLES_AT = 256
_MAX_ROLES = (SUPERBLOCK_BYTES - _ROLES_AT) // 2
LAST_SLOT: Final = 0xFEFF  # Higher role values mean "spare", "faulty" or "journal".
_FAULTY, _SPARE = 0xFFFE, 0xFFFF
_UPDATE_SECONDS = (1 << 40) - 1  # mask for the seconds of a timestamp; the higher bits are microseconds
_WRITE_MOSTLY = 1
_BLOCK_SIZE = slice(224, 228)
_PADDING = (slice(12, 16), slice(228, 256))


class Feature(IntFlag):
    """The feature flags of an md superblock. Software that uses a leg must support every flag that is set."""

    BITMAP = 1
    RECOVERY_OFFSET = 2  # A resync to the leg is unfinished.
    RESHAPE = 4
    BAD_BLOCKS = 8  # The bad block list exists and is not empty.
    REPLACEMENT = 16
    RESHAPE_BACKWARDS = 32
    NEW_OFFSET = 64
    RECOVERY_BITMAP = 128  # The unfinished resync covers only the bitmap's dirty chunks.
    CLUSTERED = 256
    JOURNAL = 512
    PPL = 1024
    MULTIPLE_PPLS = 2048
    RAID0_LAYOUT = 4096


class NoLegKind(Enum):
    """The kind of content on a device that has no valid md RAID 1 superblock."""

    BLANK = "blank"  # zeros at the superblock's offset
    FOREIGN = "foreign"  # other data, or an md array of another level or metadata version
    DAMAGED = "damaged"  # a former leg whose superblock has a wrong checksum or invalid sizes


@dataclass(frozen=True)
class NoLeg:
    """The result of reading a device that has no valid md RAID 1 superblock: its kind of content and why."""

    kind: NoLegKind
    problem: str


@dataclass(frozen=True, kw_only=True)
class Superblock:
    """The parsed md superblock of one leg, which describes both the leg and its array."""

    array_uuid: UUID
    device_uuid: UUID
    name: str  # the array's name, for display only
    features: Feature
    # the array's creation time: Unix seconds in the low 40 bits, microseconds in the higher bits
    created: int
    events: int  # the counter of array state changes; within one history, a higher value is newer
    updated_at_s: int  # Unix time, by the clock of the host that wrote the superblock
    raid_disks: int
    slot: int | None  # the leg's slot in the array; None if the leg is a spare, is faulty or never had a slot
    faulty: bool  # The leg's own role table marks it as faulty.
    number: int  # md's device number, which stays the same when another device takes over the slot
    roles: tuple[int, ...]  # the slot of each device number; a value above `LAST_SLOT` means no slot
    write_mostly: bool
    size_bytes: int  # the size of the mirrored data
    data_offset_bytes: int
    bitmap_at_bytes: int | None  # offset from the start of the leg; None if there is no bitmap
    recovered_bytes: int | None  # the checkpoint of an unfinished resync to the leg; None if there is none
    # the space between the superblock and the bad block log, which limits the size of a new bitmap
    bitmap_space_bytes: int
    block_bytes: int = 0  # the array's logical block size; 0 if it is not recorded
    uses_padding: bool = False  # A newer kernel has stored a field that this parser does not know.
    last_bitmap_at_bytes: int = 0  # like `bitmap_at_bytes`, but md keeps it when the bitmap is removed

    @property
    def bad_block_log_at_bytes(self) -> int:
        """Return the offset on the leg of the 4 KiB in which md records bad blocks."""
        return SUPERBLOCK_AT + SUPERBLOCK_BYTES + self.bitmap_space_bytes

    @property
    def end_bytes(self) -> int:
        """Return the offset on the leg at which the superblock's role table ends."""
        return SUPERBLOCK_AT + _ROLES_AT + 2 * len(self.roles)

    def device_in_slot(self, slot: int | None) -> int | None:
        """Return the number of the device that had `slot` when this superblock was written, or None."""
        return self.roles.index(slot) if slot in self.roles else None

    @property
    def is_recovering(self) -> bool:
        """Return whether a resync to this leg is unfinished, in which case its data is inconsistent."""
        return self.recovered_bytes is not None

    @property
    def is_in_full_resync(self) -> bool:
        """Return whether this leg has an unfinished full resync, as opposed to a bitmap-based one."""
        return self.is_recovering and Feature.RECOVERY_BITMAP not in self.features


def parse_superblock(block: bytes) -> Superblock | NoLeg:
    """Parse the raw md superblock that was read at `SUPERBLOCK_AT`. Return NoLeg if it is invalid."""
    if len(block) != SUPERBLOCK_BYTES:
        return NoLeg(NoLegKind.DAMAGED, f"the superblock has {len(block)} bytes, not {SUPERBLOCK_BYTES}")
    if not any(block):
        return NoLeg(NoLegKind.BLANK, "there is no md superblock")
    magic, version = struct.unpack_from("<II", block)
    if magic != _MAGIC:
        return NoLeg(NoLegKind.FOREIGN, f"there is no md superblock (magic number {block[:4].hex()})")
    if version != 1:
        return NoLeg(NoLegKind.FOREIGN, f"the md superblock has version {version}, not 1")
    return _parse(block)


def _parse(block: bytes) -> Superblock | NoLeg:
    # fmt: off
    (
        _, _, features, array_uuid, name, created, level, _, size, _, raid_disks, bitmap_offset,
        data_offset, data_size, super_offset, recovery_offset, number, device_uuid, flags, log_size,
        log_offset, updated_at, events, _, checksum, count,
    ) = _HEADER.unpack_from(block)
    # fmt: on
    if count > _MAX_ROLES:
        return NoLeg(
            NoLegKind.DAMAGED, f"the md superblock has an invalid role table size of {count} entries"
        )
    if checksum != superblock_checksum(block, count):
        return NoLeg(NoLegKind.DAMAGED, "the md superblock has a wrong checksum")
    if level != 1:
        return NoLeg(
            NoLegKind.FOREIGN, f"the disk belongs to an md array of RAID level {level}, not a mirror"
        )
    if super_offset * SECTOR != SUPERBLOCK_AT:
        return NoLeg(
            NoLegKind.FOREIGN, f"the md superblock is not version 1.2: its offset is sector {super_offset}"
        )
    if size > data_size or not size:
        return NoLeg(
            NoLegKind.DAMAGED, f"the md superblock has an invalid array size: {size} of {data_size} sectors"
        )
    roles = struct.unpack_from(f"<{count}H", block, _ROLES_AT)
    role = roles[number] if number < count else None
    feature = Feature(features)
    log_at = SUPERBLOCK_AT + log_offset * SECTOR if log_size else data_offset * SECTOR - _BAD_BLOCK_LOG_BYTES
    return Superblock(
        array_uuid=UUID(bytes=array_uuid),
        device_uuid=UUID(bytes=device_uuid),
        name=name.rstrip(b"\0").decode("utf-8", "replace"),
        features=feature,
        created=created,
        events=events,
        updated_at_s=updated_at & _UPDATE_SECONDS,
        raid_disks=raid_disks,
        slot=role if role is not None and role <= LAST_SLOT else None,
        faulty=role == _FAULTY,
        number=number,
        roles=roles,
        write_mostly=bool(flags & _WRITE_MOSTLY),
        size_bytes=size * SECTOR,
        data_offset_bytes=data_offset * SECTOR,
        bitmap_at_bytes=SUPERBLOCK_AT + bitmap_offset * SECTOR if Feature.BITMAP in feature else None,
        recovered_bytes=recovery_offset * SECTOR if Feature.RECOVERY_OFFSET in feature else None,
        bitmap_space_bytes=log_at - SUPERBLOCK_AT - SUPERBLOCK_BYTES,
        block_bytes=int.from_bytes(block[_BLOCK_SIZE], "little"),
        last_bitmap_at_bytes=SUPERBLOCK_AT + bitmap_offset * SECTOR,
        uses_padding=any(any(block[padding]) for padding in _PADDING),
    )


def with_raid_disks(block: bytes, raid_disks: int) -> bytes:
    """Return a copy of the raw superblock `block` with another number of slots and the checksum updated."""
    changed = bytearray(block)
    struct.pack_into("<I", changed, _RAID_DISKS_AT, raid_disks)
    return with_feature(bytes(changed), Feature(0))


def without_block_size(block: bytes) -> bytes:
    """Return a copy of the raw superblock `block` that records no logical block size."""
    changed = bytearray(block)
    changed[_BLOCK_SIZE] = bytes(4)
    return with_feature(bytes(changed), Feature(0))


def without_other_legs(block: bytes) -> bytes:
    """Return a copy of the raw superblock `block` in which only its own leg has a slot."""
    leg, changed = parse_superblock(block), bytearray(block)
    if isinstance(leg, NoLeg):
        raise OSError(leg.problem)
    for number, role in enumerate(leg.roles):
        if number != leg.number and role <= LAST_SLOT:
            struct.pack_into("<H", changed, _ROLES_AT + 2 * number, _FAULTY)
    return with_feature(bytes(changed), Feature(0))


def as_spare(block: bytes) -> bytes:
    """Return a copy of the raw superblock `block` whose leg has no slot, so that md must copy everything."""
    leg, changed = parse_superblock(block), bytearray(block)
    if isinstance(leg, NoLeg):
        raise OSError(leg.problem)
    if leg.slot is not None:
        struct.pack_into("<H", changed, _ROLES_AT + 2 * leg.number, _SPARE)
    return with_feature(bytes(changed), Feature(0))


def as_new_leg(block: bytes, slot: int, disk_bytes: int) -> bytes:
    """Derive from the raw superblock `block` that of a new leg in `slot`, which awaits a bitmap resync."""
    leg, changed = parse_superblock(block), bytearray(block)
    if isinstance(leg, NoLeg):
        raise OSError(leg.problem)
    struct.pack_into("<Q", changed, _DATA_SIZE_AT, (disk_bytes - leg.data_offset_bytes) // SECTOR)
    # The checkpoint is followed by the device's number, error count, UUID and flags.
    struct.pack_into("<QII16sB", changed, _RECOVERY_OFFSET_AT, 0, slot, 0, uuid4().bytes, _WRITE_MOSTLY)
    struct.pack_into("<H", changed, _ROLES_AT + 2 * slot, slot)
    return with_feature(bytes(changed), Feature.RECOVERY_OFFSET | Feature.RECOVERY_BITMAP)


def with_feature(block: bytes, feature: Feature) -> bytes:
    """Return a copy of the raw superblock `block` with the flag `feature` set and the checksum updated."""
    changed = bytearray(block)
    (features,) = struct.unpack_from("<I", block, _FEATURES_AT)
    (roles,) = struct.unpack_from("<I", block, _ROLE_COUNT_AT)
    struct.pack_into("<I", changed, _FEATURES_AT, features | feature)
    struct.pack_into("<I", changed, _CHECKSUM_AT, superblock_checksum(bytes(changed), roles))
    return bytes(changed)


def inert_superblock(array_uuid: UUID, name: str) -> bytes:
    """Return a raw superblock that blkid(8) and file(1) recognise, but that md never adds to an array.

    The kernel rejects a superblock whose padding is not zero (super_1_load). This one also describes a faulty
    device without data, so no release of this kit takes it for a leg.
    """
    block, version, features, padding = bytearray(SUPERBLOCK_BYTES), 1, 0, 0xFFFFFFFF
    struct.pack_into(
        "<IIII16s32s", block, 0, _MAGIC, version, features, padding, array_uuid.bytes, name.encode()
    )
    for offset in (_LEVEL_AT, _RAID_DISKS_AT, _ROLE_COUNT_AT):
        struct.pack_into("<I", block, offset, 1)
    struct.pack_into("<Q", block, _SUPER_OFFSET_AT, SUPERBLOCK_AT // SECTOR)
    struct.pack_into("<H", block, _ROLES_AT, _FAULTY)
    struct.pack_into("<I", block, _CHECKSUM_AT, superblock_checksum(bytes(block), 1))
    return bytes(block)


def superblock_checksum(block: bytes, roles: int) -> int:
    """Compute md's checksum of a raw superblock whose role table has `roles` entries.

    The checksum is the sum of all 32-bit words, with the checksum field taken as 0 and the carry added once.
    """
    end = _ROLES_AT + 2 * roles
    covered = block[:_CHECKSUM_AT] + bytes(4) + block[_CHECKSUM_AT + 4 : end]
    # md adds a trailing 16-bit role separately, which is equivalent to zero padding.
    covered += bytes(-len(covered) % 4)
    total: int = sum(word for (word,) in struct.iter_unpack("<I", covered))
    return (total & 0xFFFFFFFF) + (total >> 32) & 0xFFFFFFFF
