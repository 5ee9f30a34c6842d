"""Constants and helpers for the two-node mirror that the fixtures `mirror` and `calm` provide."""

from tests.lab.mirror_lab import MirrorLab, count_differing_blocks
from tests.lab.writes import MOUNT

SOURCE, TARGET = "db-01", "db-02"
NODES = (SOURCE, TARGET)
BOTH = list(NODES)
DISK_MB = 96  # Small, because the duration of a full resync is proportional to the size.
SIZE_BYTES = DISK_MB << 20
SETTLED_DIRTY_BYTES = SIZE_BYTES // 8  # Upper bound on the dirty data in a settled bitmap.


def start_full_resync(mirror: MirrorLab, bytes_per_s: int = 4_000_000) -> None:
    """Start a full resync that is throttled, so that it does not finish between two polls."""
    mirror.control(SOURCE, "throttle", bytes_per_s=str(bytes_per_s))
    mirror.control(SOURCE, "full-resync", node=TARGET)
    mirror.wait_leg(SOURCE, "copying")


def assert_legs_equal(mirror: MirrorLab, source: str) -> None:
    """Compare the disk images byte for byte, while the filesystem on `source` is frozen."""
    guest = mirror.lab.guests[source]
    guest.run("fsfreeze", "--freeze", MOUNT)
    try:
        assert count_differing_blocks(mirror.lab) == 0
    finally:
        guest.run("fsfreeze", "--unfreeze", MOUNT)
