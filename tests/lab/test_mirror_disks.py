"""Tests of the mirror kit's guarantees when disks fail, hang or are modified directly, on real kernels."""

import time

import pytest

from tests.lab.disk import DiskFault
from tests.lab.mirror_lab import MirrorLab
from tests.lab.pair import BOTH, NODES, SETTLED_DIRTY_BYTES, SIZE_BYTES, SOURCE, TARGET, start_full_resync
from tests.lab.writes import MOUNT
from tests.machines.machine import CommandFailedError, wait_until

pytestmark = [pytest.mark.exhaustive, pytest.mark.start_first, pytest.mark.cluster, pytest.mark.timeout(900)]


def quick_check(mirror: MirrorLab) -> str:
    """Return the reason why the source's quick check fails, or "" if it passes."""
    why: str = mirror.call(SOURCE, "quick_check")["why"]
    return why


def test_served_target_disk_cannot_be_assembled_or_formatted_manually(calm: MirrorLab) -> None:
    for argv in (
        ("mdadm", "--assemble", "--run", "--config=none", "/dev/md/by-hand", "/dev/vda"),
        ("mkfs.ext4", "-F", "/dev/vda"),
    ):
        with pytest.raises(CommandFailedError, match=r"busy|in use"):
            calm.lab.guests[TARGET].run(*argv)
    assert calm.leg(SOURCE)["state"] == "in-sync"


def test_discard_is_unsupported_and_replicas_stay_identical(calm: MirrorLab) -> None:
    source = calm.lab.guests[SOURCE]
    source.shell(f"dd if=/dev/urandom of={MOUNT}/freed bs=1M count=8 conv=fsync 2>&1; rm {MOUNT}/freed")
    with pytest.raises(CommandFailedError, match="not supported"):
        source.run("fstrim", MOUNT)
    calm.control(SOURCE, "verify")
    assert calm.wait_job(SOURCE)["text"] == "the replicas are identical"


def test_verify_detects_corrupted_replica_and_full_resync_repairs_it(calm: MirrorLab) -> None:
    """The test corrupts the middle of the disk, which md replicates but the filesystem does not use."""
    calm.lab.guests[TARGET].shell(
        f"dd if=/dev/urandom of=/dev/vda bs=64k seek={SIZE_BYTES // 2 >> 16} count=1 conv=fsync 2>&1"
    )
    calm.control(SOURCE, "verify")
    found = calm.wait_job(SOURCE)
    assert found["state"] == "failed"
    assert "bytes differ" in found["text"]
    start_full_resync(calm)
    wait_until(lambda: calm.leg(SOURCE)["lag_s"] is not None, 90, "it is told that the copy doesn't count")
    calm.control(SOURCE, "throttle", bytes_per_s="0")
    wait_until(lambda: calm.leg(SOURCE)["lag_s"] is None, 180, "the copy counts again")
    calm.control(SOURCE, "verify")
    assert calm.wait_job(SOURCE)["text"] == "the replicas are identical"


@pytest.mark.parametrize(
    "trouble", [DiskFault.HANG, DiskFault.FAIL, pytest.param(DiskFault.FULL, marks=pytest.mark.long)], ids=str
)
def test_target_with_unwritable_disk_is_dropped_only_after_voters_agree(
    calm: MirrorLab, trouble: DiskFault
) -> None:
    """Whether the disk hangs or fails, md must see no error, or it would drop the leg without the voters."""
    disk = calm.lab.guests[TARGET].data
    with calm.writing(SOURCE) as writes:
        calm.wait_settled(
            SETTLED_DIRTY_BYTES
        )  # md records the legs' common state only together with a write.
        calm.call(SOURCE, "voters", open=False)
        try:
            disk.set_fault(trouble)
            calm.assert_writes_wait_for_voters(SOURCE, writes)
            calm.call(SOURCE, "voters", open=True)
            calm.wait_leg(SOURCE, "dropped", "unreachable")
            writes.wait_for_progress()
            if trouble is DiskFault.FULL:
                wait_until(
                    lambda: "a test write to the target's disk failed" in calm.leg(SOURCE)["why"],
                    90,
                    "it is told why",
                )
        finally:
            disk.set_fault(DiskFault.NONE)
            calm.call(SOURCE, "voters", open=True)
        resync = calm.wait_leg(SOURCE, "in-sync")["last_resync"]
        writes.wait_for_progress()
    assert resync["kind"] == "union"
    calm.control(SOURCE, "verify")
    assert calm.wait_job(SOURCE)["text"] == "the replicas are identical"


def test_slow_target_is_reported_and_stays_in_sync(calm: MirrorLab) -> None:
    disk = calm.lab.guests[TARGET].data
    disk.slow_s = 1.0  # Twice `slow_after`.
    with calm.writing(SOURCE) as writes:
        try:
            disk.set_fault(DiskFault.SLOW)
            began = time.monotonic()
            wait_until(lambda: "kage mirror pause" in quick_check(calm), 90, "it is told")
            print(f"told after {time.monotonic() - began:.1f} s: {quick_check(calm)}")
            assert calm.requested_sets(SOURCE)[-1] == BOTH, "its copy counts"
            writes.wait_for_progress()
        finally:
            disk.set_fault(DiskFault.NONE)
        wait_until(lambda: quick_check(calm) == "", 90, "it is quick again")


def test_hanging_source_disk_is_reported_without_blocking_kit_actions(calm: MirrorLab) -> None:
    disk, guest = calm.lab.guests[SOURCE].data, calm.lab.guests[SOURCE]
    try:
        disk.set_fault(DiskFault.HANG)
        guest.spawn("dd", "if=/dev/zero", f"of={MOUNT}/hanging", "bs=4k", "count=1", "conv=fsync", log="dd")
        wait_until(lambda: "has not responded for" in quick_check(calm), 90, "it is told")
        assert "another node must take over" in calm.expect_error(SOURCE, "recover")
    finally:
        disk.set_fault(DiskFault.NONE)
    calm.restart_source_task(SOURCE)
    wait_until(lambda: quick_check(calm) == "", 90, "it answers again")


def test_source_with_failed_disk_leaves_in_sync_set_and_resyncs_later(calm: MirrorLab) -> None:
    source, target = calm.lab.guests[SOURCE], calm.lab.guests[TARGET]
    source.shell(f"echo kept >{MOUNT}/kept; sync {MOUNT}/kept")
    calm.wait_settled(SETTLED_DIRTY_BYTES)
    source.data.set_fault(DiskFault.FAIL)
    source.shell(f"dd if=/dev/urandom of={MOUNT}/elsewhere bs=1M count=1 conv=fsync 2>&1")
    wait_until(lambda: calm.requested_sets(SOURCE)[-1] == [TARGET], 90, "only the target's copy counts")
    assert "has failed" in quick_check(calm)
    source.run("umount", MOUNT)
    calm.call(SOURCE, "remove")
    source.data.set_fault(DiskFault.NONE)
    calm.promote(TARGET, in_sync=(TARGET,))
    assert target.shell(f"mount /dev/md/dir1 {MOUNT}; wc -c <{MOUNT}/elsewhere") == "1048576\n"
    calm.call(SOURCE, "stand_by")
    resync = calm.wait_leg(TARGET, "in-sync")["last_resync"]
    assert resync["kind"] == "union"
    target.run("umount", MOUNT)
    calm.call(TARGET, "remove")
    calm.call(TARGET, "stand_by")
    calm.promote(SOURCE, in_sync=NODES)
    source.run("mount", "/dev/md/dir1", MOUNT)
    calm.wait_leg(SOURCE, "in-sync")
