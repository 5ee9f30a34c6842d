"""Tests that a mirror loses no acknowledged write when a node's volumes are replaced or restored.

The tests share two guests, and each leaves the mirror stopped with identical replicas.
"""

import itertools

import pytest

from tests.lab.lab import DEFAULT_GUEST, NODES, VmLab
from tests.lab.restored_volumes import DISK_MB, STATE, RestorableMirror
from tests.released.checkout import PREVIOUS_RELEASE
from tests.support.logs import LOGS, tails

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

SOURCE, TARGET = NODES
RELEASE = "f90a3c59"  # 0.5.0, the last release without generations
ROUTINE_ROWS = {("sync", "source", "old", "old"), ("async", "source", "blank", "own")}
ROWS = [
    pytest.param(*row, marks=() if row in ROUTINE_ROWS else pytest.mark.long)
    for row in itertools.product(
        ("sync", "async"), ("source", "target"), ("own", "old", "blank"), ("own", "old", "blank", "copy")
    )
]


@pytest.fixture(scope="module")
def rig(built, request):
    with VmLab(NODES, DISK_MB, kind=DEFAULT_GUEST) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        lab.start()
        rig = RestorableMirror(lab)
        rig.create()
        yield rig


def start_normally(rig, mode="sync"):
    rig.parameters["mode"] = mode
    rig.boot()
    assert rig.try_start(SOURCE) == ""
    assert rig.wait_resync(SOURCE) == "union"


def write_after_snapshot(rig, node):
    """Snapshot a node's disk between two writes, and return the generation of the snapshot."""
    rig.write(SOURCE)
    generation = rig.wait_generation(SOURCE)
    rig.snapshot_data(node)
    rig.write(SOURCE)
    return generation


def run_row(rig, mode, role, root, data):
    node = SOURCE if role == "source" else TARGET
    rig.snapshot_root(node)
    start_normally(rig, mode)
    generation = write_after_snapshot(rig, node)
    if data == "old":  # In contrast, only the volume's ID reveals a "copy".
        generation = rig.advance_generation(SOURCE)
    has_unsent = (mode, role, data) == ("async", "source", "own")
    if has_unsent:
        rig.lose_queued_write(SOURCE, TARGET)
    rig.shut_down()

    rig.replace_volumes(node, root, data)
    rig.boot()
    in_sync = (SOURCE,) if has_unsent else NODES
    refusal = rig.try_start(SOURCE, in_sync, generation=generation, originals=in_sync[1:])
    assert bool(refusal) == (role == "source" and data != "own"), refusal
    if refusal:
        assert f"kage mirror {'create' if data == 'blank' else 'force'}" in refusal
        assert rig.try_start(TARGET, generation=generation) == ""
    # md has not cleared the bits of the last writes yet, so the data alone would not reveal a wrong choice.
    assert rig.wait_resync(TARGET if refusal else SOURCE) == (
        "full" if has_unsent or data != "own" else "union"
    )
    rig.assert_complete()


@pytest.mark.parametrize(("mode", "role", "root", "data"), ROWS)
def test_replaced_volumes_lose_no_acknowledged_write(rig, mode, role, root, data):
    run_row(rig, mode, role, root, data)


def test_restored_target_of_previous_release_gets_full_resync(rig):
    with rig.running_release(TARGET, PREVIOUS_RELEASE):
        run_row(rig, "sync", "target", "old", "old")


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_downgrade_and_upgrade_of_source_cause_no_full_resync(rig, mode):
    start_normally(rig, mode)
    rig.wait_generation(SOURCE)
    rig.shut_down()
    with rig.running_release(SOURCE, RELEASE):
        start_normally(rig, mode)
        rig.write(SOURCE)
    rig.call(SOURCE, "voters", in_sync=NODES)
    rig.call(SOURCE, "attend")
    rig.wait_generation(SOURCE)
    assert rig.requested_sets(SOURCE) == [list(NODES)]
    rig.assert_complete()


@pytest.mark.long
def test_stopped_mirror_starts_on_copies_of_all_volumes(rig):
    start_normally(rig)
    generation = rig.wait_generation(SOURCE)
    rig.shut_down()
    for node in NODES:
        rig.snapshot_data(node)
        rig.replace_volumes(node, "own", "copy")
    rig.boot()
    assert rig.try_start(SOURCE, generation=generation) == ""
    assert rig.wait_resync(SOURCE) == "full"
    rig.assert_complete()


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_snapshot_from_just_before_stop_is_recognized_without_volume_id(rig, mode):
    start_normally(rig, mode)
    write_after_snapshot(rig, SOURCE)
    rig.call(SOURCE, "voters", in_sync=NODES, evidence={"stays_stopped": True})
    rig.shut_down()
    generation = rig.wait_generation(SOURCE)
    rig.replace_volumes(SOURCE, "own", "old")
    rig.boot()
    assert "kage mirror force" in rig.try_start(SOURCE, generation=generation)
    assert rig.try_start(TARGET, generation=generation) == ""
    assert rig.wait_resync(TARGET) == "full"
    rig.assert_complete()


@pytest.mark.long
@pytest.mark.parametrize("data", ["old", "copy"])
@pytest.mark.parametrize("forced", [False, True])
def test_restored_source_overwrites_newer_target_only_on_command(rig, forced, data):
    start_normally(rig)
    write_after_snapshot(rig, SOURCE)
    if data == "old":
        rig.advance_generation(SOURCE)
    rig.shut_down()
    rig.replace_volumes(SOURCE, "own", data)
    rig.boot()
    assert rig.try_start(SOURCE, forced=forced) == ""
    if not forced:
        assert "kage mirror full-resync" in rig.wait_leg(SOURCE, "refused")["why"]
        assert rig.missing_pages(TARGET) == []
        rig.control(SOURCE, "full-resync", node=TARGET)
    assert rig.wait_resync(SOURCE) == "full"
    rig.pages.pop()
    rig.assert_complete()


@pytest.mark.long
def test_state_that_is_lost_under_running_async_mirror_causes_full_resync(rig):
    start_normally(rig, "async")
    rig.kill_driver(SOURCE)
    rig.lab.guests[SOURCE].run("rm", "-r", STATE)
    rig.start_driver(SOURCE)
    rig.promote(SOURCE, in_sync=NODES)
    assert rig.wait_resync(SOURCE) == "full"
    rig.assert_complete()


@pytest.mark.long
def test_pause_that_is_lost_with_root_volume_resumes_replication(rig):
    start_normally(rig)
    rig.control(SOURCE, "pause", node=TARGET)
    rig.wait_leg(SOURCE, "paused")
    rig.write(SOURCE)
    rig.shut_down()
    rig.replace_volumes(SOURCE, "blank", "own")
    start_normally(rig)
    rig.assert_complete()
