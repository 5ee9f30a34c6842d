"""Tests that the current kit ends a recording of release 0.7.0 in each state, and that no write is lost."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest

from tests.lab import recording_traps
from tests.lab.guest import poll_until
from tests.lab.lab import ADDRESSES, NODES
from tests.lab.leg_images import read_image
from tests.lab.mirror_lab import live_pids
from tests.lab.recorded_mirror import BLOCKS, FEW_BLOCKS, RecordedMirror, recorded_mirror
from tests.lab.writes import TIMEOUT_S
from tests.machines.machine import PROJECT

pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.timeout(1_500),
    pytest.mark.usefixtures("built"),
]

RELEASE = "298fcbfc"  # 0.7.0 is the last release with a recorder.
RECORDER, GUARD = "kage-recorder", "kage-hold"
ENDED = "ended the previous agent's recording"
THREE_NODES = tuple(ADDRESSES)
CLEAR_DELAY_S = 5  # md clears an unprotected bit after three passes, which `settle` makes a second apart.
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


@contextmanager
def released_mirror(nodes: Sequence[str] = NODES, **parameters: Any) -> Iterator[RecordedMirror]:
    """Provide a coarse mirror with `fast_resync`, whose source runs the release and has a spare recorder."""
    with recorded_mirror(nodes, fast_resync=True, **parameters) as rig:
        rig.is_light = True
        downgrade_source(rig)
        yield rig


def downgrade_source(rig: RecordedMirror) -> None:
    rig.mirror.kill_driver(rig.source)
    rig.install_release(rig.source, RELEASE)
    program = PROJECT / "recovery_kits/mirror/recording/program.py"
    rig.guest.shell(f"echo 'import {recording_traps.__name__} as t; t.install(MdControls)' >>{program}")
    rig.restart_agent(rig.lab.nodes)
    poll_until(lambda: live_pids(rig.guest, RECORDER), TIMEOUT_S, "a spare recorder is loaded")
    rig.settle()


def install_current_code(rig: RecordedMirror) -> None:
    """Kill the source's driver if it runs, and make the next one run the current code."""
    if rig.mirror.drivers[rig.source].running:
        rig.mirror.kill_driver(rig.source)
    rig.guest.run("umount", "--lazy", str(PROJECT / "agent"), str(PROJECT / "recovery_kits"))


def reach(rig: RecordedMirror, state: str) -> None:
    """Lose the target under load, and stop the recording in `state`."""
    if state.startswith("starting"):
        rig.arm(TRAPS[state])
    rig.write(BLOCKS)
    rig.take_target_away()
    if not state.startswith("starting"):
        assert "lag_bytes" in rig.mirror.wait_leg(rig.source, "unreachable", node=rig.target)
        rig.wait_for_writes()
        rig.write(FEW_BLOCKS)
    if state in WITH_TARGET:
        rig.arm(TRAPS[state])
        rig.bring_target_back()
    if TRAPS[state]:
        rig.wait_trapped()


def upgrade_source(rig: RecordedMirror) -> None:
    """Start the current code on the source, and wait until it has ended the recording."""
    install_current_code(rig)
    rig.restart_agent(rig.without_target)
    poll_until(lambda: ENDED in rig.log, TIMEOUT_S, "the recording has ended")
    assert not live_pids(rig.guest, RECORDER)
    rig.open_trap()


@pytest.mark.parametrize(
    ("state", "mode"), [*((state, "sync") for state in TRAPS), ("recording", "async"), ("copying", "async")]
)
def test_recording_in_each_state_becomes_a_resync_that_loses_no_write(state: str, mode: str) -> None:
    with released_mirror(mode=mode) as rig:
        reach(rig, state)
        upgrade_source(rig)
        rig.write(FEW_BLOCKS)
        if state not in WITH_TARGET:
            time.sleep(CLEAR_DELAY_S)
            assert rig.mirror.requested_sets(rig.source) == [[rig.source]]
            rig.bring_target_back()
        kind = rig.check_rejoin()["kind"]
        print(f"{mode}, {state}: {kind}")
        if state.startswith("starting"):  # The release has marked the target as needing a full resync.
            assert kind == "full"
        elif state != "finishing":  # In that state, the leg is a spare.
            assert kind == "union"


def test_recorder_whose_record_is_lost_is_found_by_its_slot() -> None:
    with released_mirror() as rig:
        reach(rig, "recording")
        rig.mirror.kill_driver(rig.source)
        rig.guest.run("rm", "-r", "/run/kagemusha/mirror/.record")
        upgrade_source(rig)
        assert rig.mirror.requested_sets(rig.source) == [[rig.source]]
        rig.bring_target_back()
        assert rig.check_rejoin()["kind"] == "union"


def test_healthy_leg_beside_a_spare_recorder_stays_attached() -> None:
    with released_mirror() as rig:
        rig.write(BLOCKS)
        members = rig.guest.shell(list_members := "stat --format '%i %n' /sys/block/md*/md/dev-*")
        install_current_code(rig)
        rig.restart_agent(rig.lab.nodes)
        assert rig.check_rejoin() is None
        assert rig.mirror.requested_sets(rig.source) == [list(rig.lab.nodes)]
        assert rig.guest.shell(list_members) == members
        assert not live_pids(rig.guest, RECORDER)


@pytest.mark.parametrize("end", ["stop", "power cut"])
def test_extra_slot_of_a_stopped_array_is_removed(end: str) -> None:
    with released_mirror() as rig:
        reach(rig, "recording")
        if end == "stop":
            rig.stop_writers()
            install_current_code(rig)
            rig.mirror.start_driver(rig.source)
            rig.mirror.call(rig.source, "remove")
            assert read_image(rig.lab.disk(rig.source)).superblock.raid_disks == 2
            rig.mirror.promote(rig.source, in_sync=rig.without_target)
        else:
            rig.cut(rig.source)
            assert read_image(rig.lab.disk(rig.source)).superblock.raid_disks == 3
            rig.boot_source()
        rig.bring_target_back()
        assert rig.check_rejoin()["kind"] == "union"


def test_healthy_third_leg_stays_in_sync_while_the_recording_ends() -> None:
    with released_mirror(THREE_NODES) as rig:
        reach(rig, "recording")
        upgrade_source(rig)
        rig.bring_target_back()
        assert rig.check_rejoin()["kind"] == "union"
        assert all(THREE_NODES[2] in nodes for nodes in rig.mirror.requested_sets(rig.source))


def test_third_node_resyncs_in_full_if_md_cleared_bits_of_an_abandoned_start() -> None:
    with released_mirror(THREE_NODES, dead_after_ms=20_000) as rig:  # The hold must last until the kill.
        first, _, third = THREE_NODES
        rig.is_light = False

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
