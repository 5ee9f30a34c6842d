"""Tests of the mirror kit's guarantees under node and network failures, on real kernels and disks."""

import os

import pytest

from tests.lab.disk import nothing, some
from tests.lab.guest import poll_until
from tests.lab.lab import STABLE_GUEST
from tests.lab.mirror_lab import MirrorLab, count_differing_blocks, image_contains, shut_down
from tests.lab.pair import BOTH, NODES, SETTLED_DIRTY_BYTES, SIZE_BYTES, SOURCE, TARGET, start_full_resync
from tests.lab.uml import UmlGuest
from tests.lab.writes import MOUNT
from tests.machines.machine import wait_until

TARGET_KILLS = int(os.environ.get("KAGE_TARGET_KILLS", "2"))
pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.start_first,
    pytest.mark.cluster,
    pytest.mark.timeout(600 + 120 * TARGET_KILLS),
]

UNREPLICATED_PATTERN = b"written by a source that nobody followed "


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(STABLE_GUEST, id="6.1"),
        pytest.param(UmlGuest, id="newest", marks=pytest.mark.long),
    ],
)
def guest_kind(request):
    """Run the tests on both kernels. In CI, other modules cover mirrors on the newest one."""
    return request.param


def test_new_target_joins_in_sync_set_only_after_its_resync(mirror: MirrorLab) -> None:
    mirror.wait_requested_set(SOURCE, BOTH)
    assert mirror.requested_sets(SOURCE)[0] == [SOURCE]
    assert 0 < mirror.leg(SOURCE)["last_resync"]["bytes"] < SIZE_BYTES // 4
    poll_until(lambda: not mirror.call(SOURCE, "quick_check")["why"], 90, "no disk is slow from the copy")
    assert mirror.call(SOURCE, "details")["role"] == "source"
    assert mirror.call(TARGET, "details")["role"] == "target"
    assert mirror.call(TARGET, "validate") == []


def test_mounted_mirror_rejects_remove_create_and_wipe(calm: MirrorLab) -> None:
    assert f"mounted on {MOUNT}" in calm.expect_error(SOURCE, "remove")
    calm.restart_source_task(SOURCE)
    for verb in ("create", "wipe"):
        assert f"the mirror is in service on {SOURCE}" in calm.expect_job_error(SOURCE, verb, overwrite="yes")


def test_replication_moves_to_other_network_without_resync(calm: MirrorLab) -> None:
    before = calm.leg(SOURCE)
    in_use = before["address"]
    device = "eth0" if in_use == "10.0.6.4" else "eth1"
    asked = len(calm.requested_sets(SOURCE))
    with calm.writing(SOURCE) as writes:
        calm.lab.cut(TARGET, device)
        wait_until(lambda: calm.leg(SOURCE)["address"] != in_use, 90, "it goes on over the other network")
        writes.wait_for_progress()
    assert calm.wait_leg(SOURCE, "in-sync")["last_resync"] == before["last_resync"]
    assert [SOURCE] not in calm.requested_sets(SOURCE)[
        asked:
    ]  # The kit may request the unchanged in-sync set again.


def test_writes_block_until_voters_agree_to_drop_unreachable_target(calm: MirrorLab) -> None:
    with calm.writing(SOURCE) as writes:
        calm.call(SOURCE, "voters", open=False)
        calm.lab.cut(TARGET)
        calm.assert_writes_wait_for_voters(SOURCE, writes)
        calm.call(SOURCE, "voters", open=True)
        writes.wait_for_progress()
        calm.lab.heal()
        # This takes a full resync if the leg dropped out soon after its previous one.
        calm.wait_leg(SOURCE, "in-sync")
        writes.wait_for_progress()
    calm.wait_requested_set(SOURCE, BOTH)


def test_target_killed_under_load_resyncs_changed_blocks_without_leaks(
    calm: MirrorLab,
) -> None:
    """The test alternates between cutting the target's power and killing its disk server and agent."""
    had = (
        calm.device_and_process_counts()
    )  # May include the server process of a connection that an earlier test cut.

    def nothing_more() -> bool:
        has = calm.device_and_process_counts()
        return all(now <= then for node in NODES for now, then in zip(has[node], had[node], strict=True))

    with calm.writing(SOURCE) as writes:
        for kill in range(TARGET_KILLS):
            calm.wait_settled(SETTLED_DIRTY_BYTES)
            before = calm.leg(SOURCE)["last_resync"]
            if kill % 2:
                calm.kill_driver_and_server(TARGET)
                calm.start_driver(TARGET)
                calm.call(TARGET, "stand_by")
            else:
                calm.power_cut(TARGET, some(seed=kill))
                calm.wait_leg(SOURCE, "dropped", "unreachable")
                writes.wait_for_progress()
                calm.start(TARGET)
            writes.wait_for_progress()
            resync = calm.wait_leg(SOURCE, "in-sync")["last_resync"]
            assert resync == before or resync["kind"] == "union", resync
            assert resync == before or 0 < resync["bytes"] < SIZE_BYTES // 2
            wait_until(nothing_more, 90, f"no device or process is left over: {had}", interval_s=1)
    print(f"{TARGET_KILLS} kills, the longest write took {writes.longest_s():.1f} s")
    calm.control(SOURCE, "verify")
    assert calm.wait_job(SOURCE)["text"] == "the replicas are identical"


def test_restarted_agents_adopt_running_mirror_without_resync(calm: MirrorLab) -> None:
    with calm.writing(SOURCE) as writes:
        for node in BOTH:
            calm.kill_driver(node)
            calm.start_driver(node)
        calm.call(TARGET, "stand_by")
        calm.promote(SOURCE, in_sync=NODES)
        leg = calm.wait_leg(SOURCE, "in-sync")
        writes.wait_for_progress()
    assert leg["last_resync"] is None
    assert calm.requested_sets(SOURCE) == [BOTH]


def test_pause_survives_agent_restart_and_resume_resyncs_changed_blocks(calm: MirrorLab) -> None:
    calm.control(SOURCE, "pause", node=TARGET)
    calm.wait_leg(SOURCE, "paused")
    assert calm.requested_sets(SOURCE)[-1] == [SOURCE]
    calm.kill_driver(SOURCE)
    calm.start_driver(SOURCE)
    calm.promote(SOURCE, in_sync=(SOURCE,))
    calm.wait_leg(SOURCE, "paused")
    calm.lab.guests[SOURCE].shell(f"dd if=/dev/urandom of={MOUNT}/missed bs=1M count=2 conv=fsync 2>&1")
    calm.control(SOURCE, "resume", node=TARGET)
    resync = calm.wait_leg(SOURCE, "in-sync")["last_resync"]
    assert resync["kind"] == "union"
    assert 2 << 20 <= resync["bytes"] < SIZE_BYTES // 2


def test_full_resync_copies_entire_disk(calm: MirrorLab) -> None:
    start_full_resync(calm)
    assert calm.requested_sets(SOURCE)[-1] == [SOURCE]
    calm.control(SOURCE, "throttle", bytes_per_s="0")
    resync = calm.wait_leg(SOURCE, "in-sync")["last_resync"]
    assert resync["kind"] == "full"
    assert resync["bytes"] > SIZE_BYTES * 3 // 4


def test_only_source_can_restore_after_power_cut_during_full_resync(
    calm: MirrorLab,
) -> None:
    source = calm.lab.guests[SOURCE]
    source.shell(f"echo kept >{MOUNT}/kept; sync {MOUNT}/kept")
    start_full_resync(calm)
    wait_until(lambda: (calm.leg(SOURCE).get("percent") or 0) > 20, 90, "some of it is copied")
    calm.power_cut(SOURCE, some(seed=5))
    wait_until(lambda: calm.call(TARGET, "details")["disk"]["state"] == "partial", 90, "the target tells")
    assert "a resync to it was never finished" in calm.expect_error(TARGET, "restore")
    calm.call(TARGET, "stand_by")
    calm.start(SOURCE)
    calm.promote(SOURCE, in_sync=(SOURCE,))
    assert source.shell(f"mount /dev/md/dir1 {MOUNT}; cat {MOUNT}/kept") == "kept\n"
    calm.wait_leg(SOURCE, "copying")
    calm.control(SOURCE, "throttle", bytes_per_s="0")
    calm.wait_leg(SOURCE, "in-sync")


def test_old_source_discards_unreplicated_writes_when_it_rejoins(calm: MirrorLab) -> None:
    source, target = calm.lab.guests[SOURCE], calm.lab.guests[TARGET]
    source.shell(f"echo kept >{MOUNT}/kept; sync {MOUNT}/kept")
    calm.wait_settled(SETTLED_DIRTY_BYTES)
    calm.lab.cut(SOURCE)
    calm.wait_leg(SOURCE, "dropped", "unreachable")
    source.shell(f"yes '{UNREPLICATED_PATTERN.decode()}' | head -c 8M >{MOUNT}/alone; sync {MOUNT}/alone")
    calm.power_cut(SOURCE, nothing)
    assert image_contains(calm.lab.disk(SOURCE), UNREPLICATED_PATTERN)
    # Pretend that the voters never received the source's last in-sync set, so the target may take over.
    calm.promote(TARGET, in_sync=NODES)
    assert calm.requested_sets(TARGET)[0] == [TARGET]
    assert target.shell(f"mount /dev/md/dir1 {MOUNT}; cat {MOUNT}/kept; ls {MOUNT}").startswith("kept\n")
    target.shell(f"dd if=/dev/urandom of={MOUNT}/after bs=1M count=4 conv=fsync 2>&1")
    calm.lab.heal()
    calm.start(SOURCE)
    resync = calm.wait_leg(TARGET, "in-sync")["last_resync"]
    assert resync["kind"] == "union"
    assert 8 << 20 <= resync["bytes"] < SIZE_BYTES // 2
    target.run("umount", MOUNT)
    calm.call(TARGET, "remove")
    assert "md" not in target.shell("grep ^md /proc/mdstat || true; cat /sys/block/nbd*/backend 2>&1 || true")
    shut_down(calm.lab)
    assert count_differing_blocks(calm.lab) == 0
    assert not image_contains(calm.lab.disk(SOURCE), UNREPLICATED_PATTERN)
