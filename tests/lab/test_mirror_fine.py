"""Tests that no fault loses data or blocks writes while the pages of a fine bitmap move to RAM and back."""

import time

import pytest

from recovery_kits.mirror.fine.helper import PROCESS_NAME
from tests.lab import fine_traps
from tests.lab.block_writers import BLOCK_BYTES
from tests.lab.fine_mirror import BLOCKS, fine_mirror
from tests.lab.guest import poll_until
from tests.lab.lab import ADDRESSES, NODES
from tests.lab.leg_images import read_image
from tests.lab.mirror_lab import wait_settled
from tests.lab.recorded_mirror import FEW_BLOCKS
from tests.lab.writes import TIMEOUT_S
from tests.released.checkout import PREVIOUS_RELEASE

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1_500), pytest.mark.usefixtures("built")]

STEPS = ("_write_ones", "load", "write_back", "resume")
HALF_BYTES = BLOCKS * BLOCK_BYTES // 2
CLEAR_DELAY_S = 5  # md clears a mark after three passes, which a `time_base` of 1 makes a second apart.
CGROUP = "/sys/fs/cgroup/agent"
# A guest mounts the kernel's modules read-only from the host.
MAKE_MODULES_WRITABLE = """
changes=$(mktemp -d)
mount -t tmpfs tmpfs $changes
mkdir $changes/upper $changes/work
mount -t overlay -o lowerdir=/lib/modules,upperdir=$changes/upper,workdir=$changes/work overlay /lib/modules
"""


def stop_table_change(rig, step):
    """Stop a helper before `step` of a table change under load."""
    rig.churn()
    rig.arm(step)
    rig.wait_trapped()
    assert rig.suspended() == 1


def kill_agent_cgroup_during_table_change(rig):
    rig.guest.shell(f"mountpoint /sys/fs/cgroup || mount -t cgroup2 none /sys/fs/cgroup; mkdir -p {CGROUP}")
    rig.guest.shell(f"echo {rig.mirror.drivers[rig.source].pid} >{CGROUP}/cgroup.procs")
    stop_table_change(rig, "load")
    rig.guest.shell(f"kill -KILL $(cat {CGROUP}/cgroup.procs)")
    rig.mirror.drivers[rig.source].wait(TIMEOUT_S)
    rig.open_trap()
    poll_until(lambda: not rig.suspended(), TIMEOUT_S, "the helper has resumed the leg without an agent")
    rig.wait_for_writes()
    rig.adopt()


def rebuild(rig, kind):
    rig.mirror.control(rig.source, "rebuild-bitmap", kind=kind)
    job = rig.mirror.wait_job(rig.source)
    assert job["state"] == "done", job
    poll_until(lambda: rig.bitmap()["fine"] == (kind == "fine"), TIMEOUT_S, f"the bitmap is {kind}")
    return job["text"]


def throttle(rig, bytes_per_s):
    rig.mirror.control(rig.source, "throttle", bytes_per_s=str(bytes_per_s))


def halt_resync_after(rig, offset_bytes):
    """Let a resync run until the target's disk has a checkpoint beyond an offset, and slow it down there."""

    def has_passed():
        return (read_image(rig.lab.disk(rig.target)).superblock.recovered_bytes or 0) > offset_bytes

    throttle(rig, 8 << 20)
    poll_until(has_passed, TIMEOUT_S, "the resync has advanced")
    throttle(rig, 1)


def clear_marks_quickly(rig):
    rig.guest.shell("echo 1 | tee /sys/block/md*/md/bitmap/time_base")


def heat_without_marks(rig):
    """Make every page hot, and let md clear its marks of those writes, whose number depends on the host."""
    rig.heat()
    rig.write(FEW_BLOCKS)
    time.sleep(CLEAR_DELAY_S)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_interrupted_resync_continues_without_copying_hot_pages(mode):
    def return_target():
        rig.mirror.start(rig.target)
        rig.mirror.wait_leg(rig.source, "copying")
        return rig.leg()["bytes_left"]

    # If an async relay could queue the whole remainder, md would complete the resync without the target.
    with fine_mirror(mode=mode, lag_most_bytes=16 << 20) as rig:
        clear_marks_quickly(rig)  # A lost mark is soon cleared.
        rig.heat()
        rig.stop_writers()
        rig.mirror.control(rig.source, "pause", node=rig.target)
        rig.mirror.wait_leg(rig.source, "paused")
        rig.fill(BLOCKS // 2)
        throttle(rig, 1)
        rig.mirror.control(rig.source, "resume", node=rig.target)
        for offset_mib in (30, 70):
            rig.write(FEW_BLOCKS)
            halt_resync_after(rig, offset_mib << 20)
            heat_without_marks(rig)
            rig.cut(rig.target)
            throttle(rig, 8 << 20)  # md sends data that never arrives.
            rig.mirror.wait_leg(rig.source, "unreachable")
            rig.stop_writers()
            throttle(rig, 1)
            if offset_mib == 70:  # Without the planned chunks, only md's own marks are copied.
                rig.guest.shell(
                    "for file in $(find /run -path '*/members/*'); do printf '\\0' >$file; done; ls $file"
                )
            bytes_left = return_target()
            print(f"{bytes_left >> 20} MiB are left after {offset_mib} MiB")
        assert bytes_left < HALF_BYTES or mode == "async"  # The relay's record has large regions.
        throttle(rig, 0)
        assert rig.check_rejoin()["kind"] == "union"


@pytest.mark.long
def test_crashes_during_resync_after_crash_lose_no_write():
    with fine_mirror(resync_limit=8 << 20) as rig:
        rig.heat()
        poll_until(
            lambda: rig.bitmap()["crash_resync_bytes"] >= 2 * HALF_BYTES, TIMEOUT_S, "the cost is shown"
        )
        rig.fail_over()
        rig.heat()
        rig.write(FEW_BLOCKS)
        halt_resync_after(rig, 30 << 20)
        rig.cut(rig.source)
        rig.boot_source()
        rig.mirror.wait_leg(rig.source, "copying")
        clear_marks_quickly(rig)
        heat_without_marks(rig)
        halt_resync_after(rig, 60 << 20)
        rig.cut(rig.target)
        throttle(rig, 0)
        rig.mirror.start(rig.target)
        resync = rig.check_rejoin()
        assert resync["kind"] == "union"
        assert resync["bytes"] < 2 * HALF_BYTES


def test_hot_pages_survive_killed_agent_and_power_cut_of_source():
    with fine_mirror() as rig:
        kill_agent_cgroup_during_table_change(rig)
        rig.heat()
        rig.fail_over()
        assert rig.check_rejoin()["kind"] == "union"


@pytest.mark.long
def test_power_cut_of_source_loses_writes_without_ones_on_disk():
    with fine_mirror() as rig:
        rig.guest.write(str(fine_traps.WITHOUT_ONES), "")
        rig.choose("all")
        rig.write(BLOCKS)
        poll_until(lambda: rig.bitmap()["hot_bytes"] >= BLOCKS * BLOCK_BYTES, TIMEOUT_S, "all pages are hot")
        rig.take_target_away()
        rig.wait_for_writes()
        rig.cut(rig.source)
        rig.boot_source()
        rig.mirror.start(rig.target)
        assert rig.find_damage()


@pytest.mark.long
def test_load_heats_pages_and_neither_reboot_of_target_nor_switchover_copies_them():
    with fine_mirror() as rig:
        rig.write(BLOCKS)
        poll_until(lambda: rig.bitmap()["hot_bytes"] > 0, TIMEOUT_S, "the policy has chosen pages")
        rig.heat()
        rig.take_target_away()
        rig.write(FEW_BLOCKS)
        rig.mirror.start(rig.target)
        assert rig.check_rejoin()["bytes"] < HALF_BYTES
        rig.heat()
        rig.switch_over()
        assert rig.mirror.wait_leg(rig.source, "in-sync")["last_resync"]["bytes"] == 0
        assert rig.lab.guests[rig.target].shell("ls /sys/block/vda/holders") == ""
        rig.heat()
        rig.stop_writers()
        rig.choose("none")
        wait_settled([rig.lab.disk(node) for node in NODES], 0)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_power_cuts_lose_no_write_while_hot_pages_change(mode):
    with fine_mirror(mode=mode, tls=True) as rig:
        for cuts_source in (False, True):
            rig.churn()
            rig.take_target_away()
            rig.churn()
            if cuts_source:
                rig.cut(rig.source)
                rig.boot_source()
            rig.write(FEW_BLOCKS)
            rig.mirror.start(rig.target)
            rig.check_rejoin()
        rig.churn()
        rig.cut(rig.source)
        rig.cut(rig.target)
        if mode == "sync":  # An async target may lack the last writes.
            rig.source, rig.target = rig.target, rig.source
        rig.boot_source()
        rig.mirror.start(rig.target)
        rig.check_rejoin()
        rig.heat()
        rig.switch_over()
        assert rig.check_rejoin()["bytes"] < HALF_BYTES


@pytest.mark.long
def test_fault_at_each_step_of_table_change_loses_no_write():
    with fine_mirror() as rig:
        for step in STEPS:
            stop_table_change(rig, step)
            rig.signal_helpers("KILL", PROCESS_NAME)
            rig.open_trap()
            rig.wait_for_writes()
            stop_table_change(rig, step)
            rig.mirror.kill_driver(rig.source)
            rig.signal_helpers("KILL", PROCESS_NAME)
            rig.open_trap()
            rig.adopt()
            rig.wait_for_writes()
            stop_table_change(rig, step)
            rig.fail_over()
            rig.check_rejoin()


@pytest.mark.long
def test_three_nodes_lose_no_write():
    with fine_mirror(tuple(ADDRESSES)) as rig:
        third = rig.lab.nodes[2]
        rig.heat()
        rig.take_target_away()
        rig.churn()
        rig.cut(rig.source)
        former, rig.source = rig.source, third
        rig.mirror.promote(third, in_sync=(former, third))
        rig.churn()
        rig.write(FEW_BLOCKS)
        for node in (rig.target, former):
            rig.mirror.start(node)
        rig.check_rejoin()
        rig.heat()
        rig.fail_over()
        rig.check_rejoin()


@pytest.mark.long
def test_previous_release_takes_over_and_replaces_agent_without_losing_writes():
    with fine_mirror() as rig:
        rig.mirror.kill_driver(rig.target)
        rig.install_release(rig.target, PREVIOUS_RELEASE)
        rig.mirror.start_driver(rig.target)
        rig.mirror.call(rig.target, "stand_by")
        rig.heat()
        rig.fail_over()
        assert rig.check_rejoin()["kind"] == "union"
        rig.switch_over()
        rig.heat()
        rig.install_release(rig.source, PREVIOUS_RELEASE)
        rig.adopt()
        rig.wait_for_writes()
        rig.switch_over()
        rig.check_rejoin()


@pytest.mark.long
def test_conversion_survives_faults_at_each_step():
    with fine_mirror() as rig:
        rig.heat()
        assert "chunks of 64 KiB" in rebuild(rig, "coarse")
        rig.switch_over()
        rig.check_rejoin()
        assert not rig.bitmap()["wrapped"]
        rig.write(BLOCKS)
        assert "scattered writes are slower" in rebuild(rig, "fine")
        rig.switch_over()
        rig.check_rejoin()
        for kind, step, cuts in (
            ("coarse", "_create_bitmap", False),
            ("coarse", "_written_bitmap", True),
            ("fine", "_write_when_idle", False),
            ("fine", "_create_fine_bitmap", True),
            ("fine", "_written_bitmap", False),
        ):
            rig.write(BLOCKS)
            rig.arm(step)
            rig.mirror.control(rig.source, "rebuild-bitmap", kind=kind)
            rig.wait_trapped()
            rig.wait_for_writes()
            if cuts:
                rig.fail_over()
            else:
                rig.adopt()
                rig.open_trap()
            rig.check_rejoin()
            poll_until(lambda: rig.bitmap()["chunk_bytes"], TIMEOUT_S, "the mirror has a bitmap")
        assert rig.bitmap()["fine"]


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_grow_and_full_resync_keep_fine_bitmap(mode):
    with fine_mirror(disk="/dev/dm-0", leg_mb=310, mode=mode, disk_mb=460) as rig:
        rig.heat()
        rig.mirror.control(rig.source, "full-resync", node=rig.target)
        rig.mirror.wait_requested_set(rig.source, [rig.source])
        rig.write(FEW_BLOCKS)
        assert rig.check_rejoin()["kind"] == "full"
        rig.heat()
        rig.write(FEW_BLOCKS)
        requests = len(rig.mirror.requested_sets(rig.source))
        rig.mirror.enlarge(450)
        rig.mirror.control(rig.source, "grow")
        assert "the mirror grew" in rig.mirror.wait_job(rig.source)["text"]
        assert rig.mirror.requested_sets(rig.source)[requests:] == []
        rig.heat()
        rig.take_target_away()
        rig.write(FEW_BLOCKS)
        rig.mirror.start(rig.target)
        assert rig.check_rejoin()["kind"] == "union"
        assert rig.bitmap()["fine"]


@pytest.mark.long
@pytest.mark.parametrize("module", ["dm-mod", "brd"])
def test_mirror_runs_without_module(module):
    with fine_mirror() as rig:
        standby = rig.lab.guests[rig.target]
        rig.mirror.kill_driver(rig.target)
        standby.shell(MAKE_MODULES_WRITABLE)
        standby.shell(f"modprobe -r {module}; rm $(modinfo -n {module}); depmod")
        rig.mirror.start_driver(rig.target)
        rig.switch_over()
        rig.mirror.wait_requested_set(rig.source, rig.lab.nodes)  # Only an in-sync replica may take over.
        rig.choose("all")
        rig.write(BLOCKS)
        poll_until(lambda: f"{module} is not available" in rig.log, TIMEOUT_S, "the log names the module")
        assert any(
            module in found["problem"] and found["note"] for found in rig.mirror.call(rig.source, "validate")
        )
        rig.fail_over()
        rig.check_rejoin()


@pytest.mark.long
def test_ram_disk_with_other_content_is_left_alone():
    with fine_mirror() as rig:
        rig.guest.shell(
            "modprobe brd rd_nr=2 rd_size=2048; echo precious | dd of=/dev/ram1 bs=1k seek=64 conv=fsync"
        )
        before = rig.guest.shell("md5sum /dev/ram1")
        rig.heat()
        assert rig.guest.shell("md5sum /dev/ram1") == before
