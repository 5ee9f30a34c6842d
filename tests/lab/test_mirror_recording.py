"""Tests that a returning replica receives only the blocks that it missed, and that no fault loses data."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import pytest

from recovery_kits.mirror.recording import copier
from recovery_kits.mirror.recording.program import COPIER, GUARD, RECORDER
from tests.lab.disk import DiskFault
from tests.lab.guest import poll_until
from tests.lab.lab import ADDRESSES, NODES, STABLE_GUEST
from tests.lab.leg_images import read_image
from tests.lab.mirror_lab import live_pids
from tests.lab.mirrored_cluster import TAG, MirroredCluster
from tests.lab.recorded_mirror import BLOCKS, CHUNK_KIB, DEVICE, FEW_BLOCKS, RecordedMirror, recorded_mirror
from tests.lab.writes import TIMEOUT_S
from tests.machines.reference import RESOURCE
from tests.released.checkout import checkout
from tests.support.logs import LOGS

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1_500), pytest.mark.usefixtures("built")]

RELEASE = "6b329d11"  # 0.3.0 knows nothing of recordings.
THREE_NODES = tuple(ADDRESSES)
MAX_RECORDED_BYTES = 48 << 20  # A bitmap resync copies 190 MiB.
# Each write in an async relay's queue adds a region of 64 KiB to the record, and a fast host fills the queue.
MAX_LAG_BYTES = 4 << 20
CLEAR_DELAY_S = 16  # md would have cleared an unprotected bit after three of its passes.
TRAPS = {
    "starting-trusted": "write faulty",
    "starting-distrusted": "write raid_disks",
    "recording": "",
    "switching": "write raid_disks",
    "copying": "write suspend_lo",
    "finishing": "write recovery_start",
    "complete": "is_in_sync ",
}
WITH_TARGET = ("switching", "copying", "finishing", "complete")
# Like ext4 with its metadata, this program keeps changing a block in the device's page cache.
CACHED_WRITER = f"""
import os, time
device = os.open("{DEVICE}", os.O_WRONLY)
os.pwrite(device, os.urandom(4096), 185 << 20)
os.fsync(device)
print("recorded", flush=True)
os.nice(-20)
while True:
    os.pwrite(device, os.urandom(4096), 185 << 20)
    time.sleep(0.005)
"""


def reach(rig: RecordedMirror, state: str) -> None:
    """Lose the target under load, and stop the recording in `state`."""
    if state.startswith("starting"):
        rig.wait_for_spare()
        rig.arm(TRAPS[state])
        rig.write(BLOCKS)
        rig.take_target_away()
    else:
        rig.lose_target()
    if state in WITH_TARGET:
        rig.arm(TRAPS[state])
        rig.bring_target_back()
    if TRAPS[state]:
        rig.wait_trapped()


def assert_target_is_marked_or_complete(rig: RecordedMirror) -> None:
    """Assert that the target's superblock forbids a promotion, unless the disk has every known write."""
    leg = read_image(rig.lab.disk(rig.target)).superblock
    assert leg.slot is None or leg.is_recovering or not rig.history.lost_blocks(rig.read_leg(rig.target))


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_rebooted_target_gets_only_missed_blocks_across_agent_restarts(mode: str) -> None:
    with recorded_mirror(mode=mode, tls=True, lag_most_bytes=MAX_LAG_BYTES) as rig:
        rig.lose_target()
        rig.restart_agent()
        rig.wait_recording()
        assert rig.leg()["lag_bytes"] > 0
        assert not rig.leg()["address"]
        rig.arm(TRAPS["copying"])
        rig.mirror.start(rig.target)
        rig.wait_trapped()
        assert rig.leg()["state"] == "copying"
        assert rig.mirror.requested_sets(rig.source) == [[rig.source]]
        assert read_image(rig.lab.disk(rig.target)).superblock.is_recovering
        rig.restart_agent()
        assert 0 < rig.check_rejoin()["bytes"] < MAX_RECORDED_BYTES
        assert "discarded" not in rig.log
        rig.settle()


@pytest.mark.long
def test_block_that_keeps_changing_in_the_page_cache_does_not_block_the_copier() -> None:
    with recorded_mirror() as rig:
        rig.is_light = True
        rig.lose_target()
        writer = rig.guest.spawn(sys.executable, "-I", "-S", "-c", CACHED_WRITER, log="cached-writer")
        poll_until(lambda: writer.output == "recorded\n", TIMEOUT_S, "the block is in the record")
        rig.bring_target_back()
        rig.check_rejoin()
        assert "discarded" not in rig.log


@pytest.mark.long
def test_bitmap_covers_recorded_writes_after_recorder_agent_and_source_die() -> None:
    with recorded_mirror() as rig:
        rig.wait_for_spare()
        rig.cut(rig.target)  # The array is idle, so the first write also changes md's event counter.
        rig.write(BLOCKS)
        rig.wait_recording()
        rig.write(FEW_BLOCKS)
        rig.mirror.kill_driver(rig.source)
        rig.signal_helpers("KILL", RECORDER)
        rig.wait_for_writes()
        rig.mirror.start(rig.target)
        time.sleep(CLEAR_DELAY_S)
        rig.cut(rig.source)
        rig.boot_source()
        assert rig.check_rejoin()["kind"] == "union"


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("state", TRAPS)
def test_faults_in_each_state_lose_no_acknowledged_write(state: str, mode: str) -> None:
    faults = ["agent", "source"]
    faults += [] if state == "complete" else ["helper"]
    faults += ["target"] if state in WITH_TARGET else []
    checkout(RELEASE)
    with recorded_mirror(mode=mode) as rig:
        rig.is_light = True
        for fault in (*faults, "downgrade"):
            rig.settle()
            reach(rig, state)
            inject(rig, state, fault)
            rig.open_trap()
            rig.write(FEW_BLOCKS)
            if fault == "target":
                rig.mirror.start(rig.target)
            elif state not in WITH_TARGET:
                rig.bring_target_back()
            if (state, fault) == ("switching", "downgrade"):  # 0.3.0 cannot remove a slot during a resync.
                rig.mirror.wait_requested_set(rig.source, rig.lab.nodes)
                rig.mirror.restart_source_task(rig.source)
            print(f"{mode}, {state}, {fault}: {rig.check_rejoin()}", flush=True)
        assert rig.history.overlaps


def inject(rig: RecordedMirror, state: str, fault: str) -> None:
    """Inject a fault, and bring the source back if the fault has hit it."""
    if fault == "helper":
        rig.signal_helpers("KILL", *((GUARD,) if state == "switching" else (RECORDER, COPIER)))
    elif fault == "target":
        rig.cut(rig.target)
        assert_target_is_marked_or_complete(rig)
    elif fault == "source":
        rig.cut(rig.source)
        if state in WITH_TARGET and rig.mirror.parameters["mode"] == "sync":
            assert_target_is_marked_or_complete(rig)
        rig.boot_source()
    else:
        rig.mirror.kill_driver(rig.source)
        rig.write(FEW_BLOCKS)  # Writes continue without an agent.
        rig.restart_agent(release=RELEASE if fault == "downgrade" else "")


@pytest.mark.long
def test_target_of_earlier_release_gets_only_missed_blocks_and_takes_over() -> None:
    checkout(RELEASE)
    with recorded_mirror(tls=True) as rig:
        rig.lose_target()
        rig.lab.start(rig.target)
        rig.install_release(rig.target, RELEASE)
        rig.mirror.start_driver(rig.target)
        rig.mirror.call(rig.target, "stand_by")
        assert rig.check_rejoin()["bytes"] < MAX_RECORDED_BYTES
        rig.mirror.call(rig.source, "remove")
        rig.mirror.call(rig.source, "stand_by")
        rig.source, rig.target = rig.target, rig.source
        rig.mirror.promote(rig.source, in_sync=rig.lab.nodes)
        assert rig.check_rejoin()["bytes"] < MAX_RECORDED_BYTES


@pytest.mark.long
@pytest.mark.parametrize(
    ("mode", "release"), [("sync", ""), ("sync", RELEASE), ("async", "")], ids=["current", "0.3.0", "async"]
)
def test_third_node_takes_over_during_recording(mode: str, release: str) -> None:
    checkout(RELEASE)
    with recorded_mirror(THREE_NODES, mode=mode, lag_most_bytes=MAX_LAG_BYTES) as rig:
        first, _, third = THREE_NODES
        rig.lose_target()
        rig.mirror.start(rig.target)
        assert rig.check_rejoin()["bytes"] < MAX_RECORDED_BYTES
        rig.settle()
        rig.lose_target()
        time.sleep(CLEAR_DELAY_S)
        if mode == "async":  # Otherwise the takeover may lose the last writes.
            rig.stop_writers()
            poll_until(lambda: not rig.mirror.leg(first, third)["lag_bytes"], TIMEOUT_S, "the lag is zero")
        rig.cut(first)
        rig.cut(third)
        rig.source = third
        rig.boot_source(release=release)
        rig.mirror.start(rig.target)
        rig.mirror.start(first)
        resync = rig.check_rejoin()
        if mode == "sync" and not release:
            assert resync["kind"] == "union"
            assert "full resync" not in rig.log


@pytest.mark.long
def test_third_node_resyncs_in_full_if_md_cleared_bits_of_an_abandoned_start() -> None:
    with recorded_mirror(THREE_NODES, dead_after_ms=20_000) as rig:  # The hold must last until the kill.
        first, _, third = THREE_NODES

        def are_bits_cleared() -> bool:
            bitmap = read_image(rig.lab.disk(third)).bitmap
            return bitmap is not None and not bitmap.dirty

        rig.guest.shell("echo 0 | tee /sys/block/md*/md/safe_mode_delay")  # The target misses no md event.
        reach(rig, "starting-trusted")
        rig.mirror.kill_driver(first)
        rig.signal_helpers("KILL", GUARD, RECORDER)
        poll_until(are_bits_cleared, TIMEOUT_S, "md has cleared the bits of the recorded writes")
        rig.cut(first)
        assert rig.history.diverged_blocks(rig.read_leg(third), rig.read_leg(rig.target))
        rig.source = third
        rig.mirror.promote(third, in_sync=rig.without_target)
        rig.mirror.start(rig.target)
        rig.mirror.wait_leg(third, "in-sync", node=rig.target)
        assert not rig.history.diverged_blocks(rig.read_leg(third), rig.read_leg(rig.target))
        assert "was interrupted while it started" in rig.log


@pytest.mark.long
def test_second_lost_target_ends_recording_and_both_get_bitmap_resyncs() -> None:
    with recorded_mirror(THREE_NODES) as rig:
        rig.settle()
        rig.lose_target()
        rig.cut(THREE_NODES[2])
        rig.wait_for_writes()
        for node in THREE_NODES[1:]:
            rig.mirror.start(node)
        assert rig.check_rejoin()["kind"] == "union"
        assert rig.mirror.leg(rig.source, THREE_NODES[2])["last_resync"]["kind"] == "union"


@pytest.mark.long
def test_hung_recorder_and_stopped_mirror_fall_back_to_bitmap() -> None:
    with recorded_mirror() as rig:
        rig.lose_target()
        rig.mirror.kill_driver(rig.source)
        rig.signal_helpers("STOP", RECORDER)
        rig.wait_for_writes()
        rig.restart_agent()
        rig.mirror.start(rig.target)
        assert rig.check_rejoin()["kind"] == "union"
        rig.settle()
        rig.lose_target()
        rig.stop_writers()
        rig.mirror.call(rig.source, "remove")
        assert read_image(rig.lab.disk(rig.source)).superblock.raid_disks == 2
        rig.mirror.promote(rig.source, in_sync=rig.without_target)
        rig.mirror.start(rig.target)
        assert rig.check_rejoin()["kind"] == "union"


@pytest.mark.long
def test_recorder_does_not_stand_in_for_failed_local_disk() -> None:
    with recorded_mirror() as rig:
        rig.lose_target()
        rig.stop_writers()
        rig.guest.data.set_fault(DiskFault.FAIL)
        write = f"dd if=/dev/zero of={DEVICE} bs=4k count=1 oflag=direct; echo status $?"
        writer = rig.guest.spawn("sh", "-c", write, log="dd")
        poll_until(lambda: "status" in writer.output, TIMEOUT_S, "the write has ended")
        assert "status 1" in writer.output


@pytest.mark.long
def test_starting_recorder_does_not_acknowledge_write_that_local_disk_lacks() -> None:
    """A write directly to the leg looks like one whose local half md has not submitted yet."""
    with recorded_mirror(THREE_NODES, dead_after_ms=20_000) as rig:
        reach(rig, "starting-trusted")
        third = rig.lab.disk(THREE_NODES[2])
        assert read_image(third).gap_slot is not None
        leg = Path(rig.guest.shell(f"grep -l {rig.target} /sys/block/nbd*/backend")).parent.name
        write = f"dd if=/dev/urandom of=/dev/{leg} bs=4k seek=4096 count=1 oflag=direct || echo status $?"
        assert "status 1" in rig.guest.shell(write, TIMEOUT_S)
        poll_until(lambda: "discarded" in rig.log, TIMEOUT_S, "the agent has ended the recording")
        assert read_image(third).gap_slot is None
        rig.mirror.start(rig.target)
        rig.check_rejoin()


@pytest.mark.long
def test_recording_starts_although_writeback_fills_the_queue_of_the_leg() -> None:
    with recorded_mirror() as rig:
        rig.wait_for_spare()
        rig.guest.shell("echo 0 | tee /sys/block/md*/md/safe_mode_delay")
        rig.guest.shell("echo 600 | tee /sys/block/md*/md/bitmap/time_base")
        scatter = f"""import os
device = os.open("{DEVICE}", os.O_WRONLY)
for block in range(0, 800, 2):
    os.pwrite(device, os.urandom(4096), 4096 * block)
os.fsync(device)"""
        rig.guest.run(sys.executable, "-I", "-S", "-c", scatter, timeout_s=TIMEOUT_S)
        rig.cut(rig.target)
        rig.guest.run(sys.executable, "-I", "-S", "-c", scatter, timeout_s=TIMEOUT_S)
        rig.wait_recording()
        assert rig.leg()["lag_bytes"] == 400 * 4_096


@pytest.mark.long
def test_array_without_stable_writes_is_not_recorded_until_it_restarts() -> None:
    with recorded_mirror() as rig:
        rig.guest.shell("echo 0 | tee /sys/block/md*/queue/stable_writes")
        for _ in range(2):
            rig.mirror.restart_source_task(rig.source)
            assert rig.mirror.call(rig.source, "details")["can_record"] is False
        rig.mirror.call(rig.source, "remove")
        rig.mirror.promote(rig.source, in_sync=rig.lab.nodes)
        rig.wait_for_spare()


@pytest.mark.long
def test_copier_that_skips_blocks_fails_the_check() -> None:
    """This negative control also shows that md copies nothing after the copier."""
    with recorded_mirror() as rig:
        rig.guest.run("sed", "-i", "s/if write and/if offset % 7 and write and/", copier.__file__)
        rig.lose_target()
        rig.mirror.start(rig.target)
        with pytest.raises(AssertionError, match="lost writes"):
            rig.check_rejoin()


@pytest.mark.long
def test_turning_fast_resync_off_ends_recording_and_starts_no_helper() -> None:
    with recorded_mirror() as rig:
        rig.lose_target()
        rig.mirror.parameters["fast_resync"] = False
        rig.restart_agent()
        poll_until(lambda: "was turned off" in rig.log, TIMEOUT_S, "the recording has ended")
        rig.mirror.start(rig.target)
        assert rig.check_rejoin()["kind"] == "union"
        assert not live_pids(rig.guest, RECORDER)


@pytest.mark.long
def test_real_agents_record_missed_blocks_and_switch_over_afterwards(request: pytest.FixtureRequest) -> None:
    source, target = NODES
    settings = {f"{RESOURCE}.{TAG}.bitmap_chunk_kib": CHUNK_KIB, f"{RESOURCE}.{TAG}.fast_resync": True}
    with MirroredCluster(settings, kind=STABLE_GUEST) as cluster:
        request.node.stash[LOGS] = cluster.log_tails

        def is_lag_reported() -> bool:
            leg = cluster.mirror(source).leg(target)
            return leg is not None and leg.state == "unreachable" and bool(leg.lacks_bytes)

        cluster.set_up()
        cluster.wait_equalized(source)
        records = cluster.start_records(pause_s=0.2)
        cluster.network.partition(*NODES)
        cluster.wait_until(is_lag_reported, TIMEOUT_S, "the source reports what the target lacks")
        records.wait_more(20, TIMEOUT_S)
        cluster.network.heal()
        cluster.wait_in_sync(source)
        assert cluster.last_resync(source, target).bytes < CHUNK_KIB << 10
        cluster.switch_over(target)
        records.stop()
        assert cluster.missing(records, target) == []
