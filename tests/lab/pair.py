"""The mirror of two nodes that the fixtures `mirror` and `calm` give."""

from __future__ import annotations

from tests.lab.mirror_lab import MirrorLab

SOURCE, TARGET = "db-01", "db-02"
NODES = (SOURCE, TARGET)
BOTH = list(NODES)
DISK_MB = 96  # a full copy takes as long as they are big
SIZE_BYTES = DISK_MB << 20
LITTLE_BYTES = SIZE_BYTES // 8  # of a bitmap that has settled


def begin_full_copy(mirror: MirrorLab) -> None:
    """Throttled, so that it doesn't end between two looks."""
    mirror.control(SOURCE, "throttle", bytes_per_s="4000000")
    mirror.control(SOURCE, "full-resync", node=TARGET)
    mirror.wait_leg(SOURCE, "copying")
