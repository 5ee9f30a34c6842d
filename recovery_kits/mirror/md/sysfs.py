"""Read the state of md arrays and block devices from sysfs.

Invariants:
- This module never reads a disk, so its functions return even while a disk hangs.

Source: the kernel's Documentation/admin-guide/md.rst.
"""

import errno
import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from uuid import UUID

from recovery_kits.linux.exhaustion import is_resource_exhaustion, list_matching
from recovery_kits.mirror.md.geometry import is_fine_position
from recovery_kits.mirror.md.superblock import SECTOR, SUPERBLOCK_AT

SYS_BLOCK = Path("/sys/block")
_SYS_DEV_BLOCK = Path("/sys/dev/block")  # includes partitions, unlike /sys/block
WRITE_LIMIT = 4096  # A single write to a sysfs attribute must be shorter than this many bytes.
WRAPPER_PREFIX = "kagemusha-hot-"  # The array's UUID, a hyphen and the leg's kernel name follow.
CHECK, REPAIR = "check", "repair"
FROZEN, IDLE = "frozen", "idle"  # values of `sync_action`
SWEEP = "sweep"  # the `sync_action` that this module reports for a resync of `Array.start_sweep`
# The `resync_start` of a sweep. With a bitmap, md starts at 0 regardless. A position inside the array would
# make it read everything beyond from the first leg, which may be remote (raid1_should_read_first).
SWEEP_START = str(1 << 62)
_NOT_STARTED = frozenset({"clear", "inactive"})  # values of `array_state`
_MAX_ATTRIBUTE_BYTES = 65_536  # An attribute is at most one memory page long.
_UNSET_UUID = UUID(int=0)
_SECTORS_WRITTEN = 6  # the position in the attribute `stat`
_READS, _SECTORS_READ, _WRITES = 0, 2, 4  # fields of `stat`; see Documentation/block/stat.rst


@dataclass(frozen=True)
class InFlight:
    """The numbers of read and write requests that a block device has received but not yet completed."""

    reads: int
    writes: int


@dataclass(frozen=True)
class Traffic:
    """The cumulative I/O counters of an array. Only the difference between two readings has a meaning."""

    requests: int  # the reads and writes that the array has completed for its users
    resync_bytes: int  # the data that was read from the legs, but not for a user of the array
    written_sectors: int = 0  # the data that users have written to the array


@dataclass(frozen=True, kw_only=True)
class MemberState:
    """The state of one leg (member device) of a running md array, as reported by sysfs."""

    name: str  # the kernel device name, such as "nbd0" or "nvme1n1p1"
    slot: int | None
    in_sync: bool
    faulty: bool
    write_mostly: bool
    errors: int  # read errors that md corrected from another leg
    bad_blocks: bool  # Some writes failed, and md recorded the blocks as bad instead of failing the leg.
    in_flight: InFlight
    wrapper: str = ""  # the kernel name of the device between md and the leg, if any (see the package fine)
    # This number changes whenever the device is added to an array.
    membership: int = field(default=0, compare=False)


@dataclass(frozen=True, kw_only=True)
class ArrayState:
    """A snapshot of an md array's state from sysfs. Sizes and positions are in bytes."""

    name: str  # the kernel device name, such as "md127"
    uuid: UUID
    # md's `array_state`, such as "clean" or "active"; an "inactive" array is not started and is unusable
    state: str
    raid_disks: int
    degraded: int  # the number of legs that are missing or not in sync
    sync_action: str  # "idle", "frozen", "recover", "resync", "check", "sweep"
    sync_done_bytes: int | None  # None if no resync or check is running
    sync_total_bytes: int | None
    sync_bytes_per_s: int | None
    mismatch_bytes: int  # the result of the last check, which md counts in units of its read size
    last_sync_action: str
    size_bytes: int
    in_flight: InFlight
    members: tuple[MemberState, ...]
    chunk_bytes: int = 0  # the bitmap's chunk size; 0 if the array has no bitmap
    bitmap_at_bytes: int = 0  # the bitmap's offset on each leg; 0 if the array has no bitmap
    clear_delay_s: float = 0  # md's delay before it clears a bit
    has_agent_marks: bool = True  # False if nothing shows that an agent has made the array writable

    @property
    def is_fine(self) -> bool:
        """Return whether the array has a fine bitmap."""
        return is_fine_position(self.bitmap_at_bytes)

    @property
    def is_wrapped(self) -> bool:
        """Return whether md reaches its legs through wrappers."""
        return any(member.wrapper for member in self.members)

    @property
    def is_started(self) -> bool:
        """Return whether the array is started, so that it can be read and, unless `is_read_only`, written."""
        return self.state not in _NOT_STARTED

    @property
    def is_read_only(self) -> bool:
        """Return whether the array is read-only. md then writes nothing to the legs, not even superblocks."""
        return self.state in {"readonly", "read-auto"}

    @property
    def is_foreign(self) -> bool:
        """Return whether another program has started the array so that it accepts writes."""
        return self.is_started and self.state != "readonly" and not self.has_agent_marks

    @property
    def is_resyncing(self) -> bool:
        """Return whether md is copying data to a leg."""
        return self.sync_action in {"recover", "resync"}

    @property
    def sync_fraction(self) -> float:
        """Return the progress of the running resync or check, from 0 to 1. Return 0 if none is running."""
        return (self.sync_done_bytes or 0) / self.sync_total_bytes if self.sync_total_bytes else 0.0

    def member(self, name: str) -> MemberState | None:
        """Return the leg with the kernel device name `name`, or None if the array has no such leg."""
        return next((member for member in self.members if member.name == name), None)


def read_state(block: Path) -> ArrayState:
    """Read the state of the array whose sysfs directory is `block`, such as /sys/block/md127.

    Raises OSError, also if the array is stopped during the read.
    """
    try:
        return _state(block)
    except ValueError as error:
        raise OSError(errno.EBADMSG, f"cannot parse the array state in {block}: {error}") from error


def _state(block: Path) -> ArrayState:
    md = block / "md"
    done, total = _progress(_read_attribute(md / "sync_completed", "none"))
    speed = _read_attribute(md / "sync_speed", "none")
    is_sweep = _read_attribute(md / "resync_start", "none") == SWEEP_START
    action = _read_attribute(md / "sync_action", IDLE)
    location = _read_attribute(md / "bitmap/location", "none")
    has_bitmap = location != "none"
    members = _members(md)
    return ArrayState(
        name=block.name,
        uuid=UUID(_read_attribute(md / "uuid")),
        state=_read_attribute(md / "array_state"),
        # The attribute is empty until the array is started.
        raid_disks=int(_read_attribute(md / "raid_disks").partition(" ")[0] or 0),
        degraded=int(_read_attribute(md / "degraded", "0")),
        sync_action=SWEEP if is_sweep and action == "resync" else action,
        sync_done_bytes=done,
        sync_total_bytes=total,
        sync_bytes_per_s=None if speed == "none" else int(speed) * 1024,
        mismatch_bytes=int(_read_attribute(md / "mismatch_cnt", "0")) * SECTOR,
        last_sync_action=_read_attribute(md / "last_sync_action", "none"),
        size_bytes=int(_read_attribute(block / "size")) * SECTOR,
        in_flight=_in_flight(block),
        members=members,
        chunk_bytes=int(_read_attribute(md / "bitmap/chunksize", "0")) if has_bitmap else 0,
        bitmap_at_bytes=SUPERBLOCK_AT + int(location) * SECTOR if location.startswith("+") else 0,
        clear_delay_s=float(_read_attribute(md / "bitmap/time_base", "0")),
        has_agent_marks=_has_agent_marks(block, members),
    )


def _has_agent_marks(block: Path, members: tuple[MemberState, ...]) -> bool:
    """Return whether the array has a remote leg, or a setting that an agent gives it after the agreement.

    These marks vanish with the array, survive a restart of the agent, and are left by earlier releases too.
    """
    return (
        any(member.name.startswith("nbd") for member in members)
        or _read_attribute(block / "queue/stable_writes", "1") == "1"
        or _read_attribute(block / "md/sync_speed_max", "").endswith("(local)")
    )


def read_traffic(block: Path) -> Traffic:
    """Read the I/O counters of the array whose sysfs directory is `block`. Raises OSError."""
    legs = (member / "block" for member in list_matching(block / "md", "dev-*"))
    array, *members = (_read_attribute(device / "stat").split() for device in (block, *legs))
    sectors = sum(int(member[_SECTORS_READ]) for member in members) - int(array[_SECTORS_READ])
    return Traffic(int(array[_READS]) + int(array[_WRITES]), sectors * SECTOR, int(array[_SECTORS_WRITTEN]))


def find(uuid: UUID, leg: str, sys_block: Path = SYS_BLOCK) -> Path | None:
    """Return the sysfs directory of the array with `uuid`, such as /sys/block/md127, or None. Raises OSError.

    md reads the UUID only when it starts an array. A partially assembled array is therefore recognised by its
    member `leg`, a kernel device name such as "vda".
    """
    for block in list_matching(sys_block, "md*"):
        try:
            found_uuid = UUID(_read_attribute(block / "md/uuid"))
            if found_uuid == uuid:
                return block
            if found_uuid == _UNSET_UUID and leg in map(_leg_name, list_matching(block / "md", "dev-*")):
                return block
        except (OSError, ValueError) as error:  # The device has disappeared, or has no array.
            if is_resource_exhaustion(error):
                raise
    return None


def device_size_bytes(device: Path) -> int:
    """Return the size of a block device, given its path or a symbolic link to it. Raises OSError."""
    return int(_read_attribute(_block_directory(device) / "size")) * SECTOR


def device_sector_bytes(device: Path) -> int:
    """Return the logical sector size of a block device, given its path or a link to it. Raises OSError."""
    block = _block_directory(device)
    disk = block.parent if (block / "partition").exists() else block
    return int(_read_attribute(disk / "queue/logical_block_size"))


def kernel_name(device: str) -> str:
    """Return the kernel's name of a block device, such as "dm-0", or its file name if it does not exist."""
    path = Path(os.path.realpath(device))
    with suppress(OSError):
        if path.is_block_device() and (directory := _block_directory(path)).exists():
            return directory.name
    return path.name


def _block_directory(device: Path) -> Path:
    """Return the sysfs directory of a block device, looked up by its major and minor number.

    A lookup by name would fail without udev, because /dev/mapper then has device nodes instead of links.
    """
    number = device.stat().st_rdev
    return (_SYS_DEV_BLOCK / f"{os.major(number)}:{os.minor(number)}").resolve()


def _leg_name(folder: Path) -> str:
    """Return the kernel name of the leg behind the member directory `folder`, even if it is wrapped."""
    name = folder.name.removeprefix("dev-")
    mapping = _read_attribute(folder / "block/dm/name", "") if name.startswith("dm-") else ""
    is_wrapper = mapping.startswith(WRAPPER_PREFIX)
    return mapping.removeprefix(WRAPPER_PREFIX).partition("-")[2] if is_wrapper else name


def _members(md: Path) -> tuple[MemberState, ...]:
    """Read the array's legs, except one that md is removing, whose directory outlives its attributes.

    A stop of the array also removes the legs, which must not look like a running array without them.
    """
    members = []
    for directory in list_matching(md, "dev-*"):
        try:
            members.append(_member(directory))
        except OSError as error:
            removed = error.errno in {errno.ENOENT, errno.ENODEV}
            if not removed or _read_attribute(md / "array_state") in _NOT_STARTED:
                raise
    return tuple(members)


def _member(folder: Path) -> MemberState:
    # The name comes first, because the attributes after it fail if md has removed the leg meanwhile.
    name, device = _leg_name(folder), folder.name.removeprefix("dev-")
    flags = _read_attribute(folder / "state").split(",")
    slot = _read_attribute(folder / "slot")
    return MemberState(
        name=name,
        wrapper="" if device == name else device,
        slot=None if slot == "none" else int(slot),
        in_sync="in_sync" in flags,
        faulty="faulty" in flags,
        write_mostly="write_mostly" in flags,
        errors=int(_read_attribute(folder / "errors")),
        bad_blocks=bool(_read_attribute(folder / "bad_blocks")),
        in_flight=_in_flight(folder / "block"),
        membership=folder.stat().st_ino,  # This comes last, so that a new member never gets an old number.
    )


def _progress(text: str) -> tuple[int | None, int | None]:
    """Parse md's `sync_completed`, such as "1024 / 81920" in sectors, into completed and total bytes.

    Return (None, None) for the values "none" and "delayed".
    """
    parts = text.split(" / ")
    if len(parts) != 2:
        return None, None
    return int(parts[0]) * SECTOR, int(parts[1]) * SECTOR


def _in_flight(block: Path) -> InFlight:
    reads, writes = (int(count) for count in _read_attribute(block / "inflight").split())
    return InFlight(reads, writes)


def _read_attribute(path: Path, default: str | None = None) -> str:
    """Read a sysfs attribute. If it does not exist, return `default`, or raise if `default` is None.

    Some attributes are missing until the array is started. The value is fetched with a single read, because
    md regenerates the text for each read: a second read could return the tail of a newer, longer value.
    """
    try:
        with path.open("rb", buffering=0) as file:
            return file.read(_MAX_ATTRIBUTE_BYTES).decode().strip()
    except FileNotFoundError:
        if default is None:
            raise
        return default
