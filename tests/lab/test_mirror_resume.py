"""Tests that an interrupted full resync continues where it stopped, and leaves identical legs."""

import asyncio
from pathlib import Path

import pytest

from recovery_kits.mirror.md.leg import Leg, read_leg
from tests.kits.mirror.legs import Image
from tests.lab.disk import some
from tests.lab.mirror_lab import MirrorLab
from tests.lab.pair import DISK_MB, NODES, SIZE_BYTES, SOURCE, TARGET, assert_legs_equal, start_full_resync
from tests.lab.writes import MOUNT, TIMEOUT_S
from tests.machines.machine import wait_until

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(600)]


def dirty_bytes(image: Path) -> int:
    """Return how much the bitmap on a disk image marks as dirty."""
    with image.open("rb") as file:
        leg = asyncio.run(read_leg(Image(file.read(1 << 20))))
    assert isinstance(leg, Leg), leg
    return len(leg.bitmap.dirty) * leg.bitmap.header.chunk_bytes if leg.bitmap else SIZE_BYTES


def resync_one_third(mirror: MirrorLab) -> None:
    """Make all of the target's data differ, start a full resync, and slow it down once a third is
    recorded.
    """
    mirror.lab.guests[TARGET].shell(
        f"yes stale | dd of=/dev/vda bs=1M seek=1 count={DISK_MB - 1} iflag=fullblock oflag=direct conv=fsync"
    )
    start_full_resync(mirror, bytes_per_s=6_000_000)
    # md clears the bit of a copied chunk after three periods, of 5 s by default.
    mirror.lab.guests[SOURCE].shell("echo 1 | tee /sys/block/md*/md/bitmap/time_base")
    wait_until(
        lambda: all(dirty_bytes(mirror.lab.disk(node)) < SIZE_BYTES * 2 // 3 for node in NODES),
        TIMEOUT_S,
        "the bitmaps record that a third is copied",
    )
    mirror.control(SOURCE, "throttle", bytes_per_s="100000")


def write_everywhere(mirror: MirrorLab) -> None:
    """Change blocks both before and after the current position of the resync."""
    mirror.lab.guests[SOURCE].shell(
        f"fallocate -l {DISK_MB * 3 // 4}M {MOUNT}/spread\n"
        f"for at in $(seq 0 6 {DISK_MB * 3 // 4 - 1}); do\n"
        f"  dd if=/dev/urandom of={MOUNT}/spread bs=4k seek=$((at * 256)) count=1 conv=notrunc status=none\n"
        f"done; sync {MOUNT}/spread"
    )


def assert_resync_resumes(mirror: MirrorLab) -> None:
    mirror.wait_leg(SOURCE, "copying")
    mirror.control(SOURCE, "throttle", bytes_per_s="0")
    resync = mirror.wait_leg(SOURCE, "in-sync")["last_resync"]
    print(resync)
    assert resync["resumed"]
    assert 0 < resync["bytes"] < SIZE_BYTES * 0.9
    assert_legs_equal(mirror, SOURCE)


def test_full_resync_resumes_after_target_power_cut_and_after_pause(calm: MirrorLab) -> None:
    resync_one_third(calm)
    with calm.writing(SOURCE) as writes:
        calm.power_cut(TARGET, some(seed=1))
        calm.wait_leg(SOURCE, "dropped", "unreachable")
        write_everywhere(calm)
        calm.start(TARGET)
        calm.wait_leg(SOURCE, "copying")
        writes.wait_for_progress()
    calm.control(SOURCE, "pause", node=TARGET)
    calm.wait_leg(SOURCE, "paused")
    write_everywhere(calm)
    calm.control(SOURCE, "resume", node=TARGET)
    assert_resync_resumes(calm)
    assert calm.lab.guests[SOURCE].shell("cat /sys/block/md*/md/sync_speed_max") == "2147483647 (local)\n"


def test_full_resync_resumes_after_source_power_cut(calm: MirrorLab) -> None:
    source = calm.lab.guests[SOURCE]
    resync_one_third(calm)
    with calm.writing(SOURCE) as writes:
        calm.power_cut(SOURCE, some(seed=2))
    calm.start(SOURCE)
    calm.call(SOURCE, "voters", in_sync=(SOURCE,))
    calm.call(SOURCE, "restore")
    source.run("mount", "/dev/md/dir1", MOUNT)
    assert writes.missing(source) == []
    write_everywhere(calm)
    calm.call(SOURCE, "attend")
    assert_resync_resumes(calm)
