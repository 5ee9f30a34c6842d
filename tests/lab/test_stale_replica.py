"""Tests of which node may take over a real mirror after both nodes have failed, depending on its replica's
state.
"""

import shutil

import pytest

from agent.health.mirror_warnings import mirror_warnings
from tests.lab.disk import some
from tests.lab.mirrored_cluster import OTHER, TAG, WAIT_TIMEOUT_S, MirroredCluster
from tests.machines.records import RecordWriter
from tests.machines.reference import HIERARCHY, NODES

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_800)]


def fail_standby(cluster: MirroredCluster, owner: str, records: RecordWriter) -> None:
    """Cut the standby's power, and wait until the owner has stored 20 records as the only in-sync replica."""
    cluster.power_cut(OTHER[owner], some(seed=1))
    cluster.wait_until(
        lambda: cluster.hierarchy(owner).in_sync == [owner], WAIT_TIMEOUT_S, "it goes on alone"
    )
    records.wait_more(20, WAIT_TIMEOUT_S)


def status_advice(cluster: MirroredCluster, node: str) -> str:
    """Return the advice that `kage mirror status` prints on the node."""
    return "\n".join(mirror_warnings(cluster.mirror(node)))


def test_node_with_stale_replica_starts_nothing_and_advises_operator(cluster: MirroredCluster) -> None:
    owner = cluster.current_owner()
    other = OTHER[owner]
    records = cluster.start_records()
    fail_standby(cluster, owner, records)
    cluster.power_cut(owner, some(seed=2))
    cluster.start(other)
    said = (
        f"start {owner}. If the data on the nodes that cannot be checked is "
        f"lost, run: kage mirror force {TAG} {other}"
    )
    cluster.wait_until(lambda: said in status_advice(cluster, other), WAIT_TIMEOUT_S, "it says what to do")
    asked = cluster.api(other).bring_in_service(HIERARCHY, other)
    assert not asked.accepted
    assert not cluster.hierarchy(other).nodes[other].eligible
    cluster.start(owner)
    cluster.wait_in_service(owner, WAIT_TIMEOUT_S)
    assert cluster.timelines(other) == [], "it never even tried"
    records.wait_more(20, WAIT_TIMEOUT_S)
    cluster.wait_in_sync(owner)
    records.stop()
    assert cluster.missing(records, owner) == []


def test_first_node_back_after_total_outage_takes_over_if_in_sync(
    cluster: MirroredCluster,
) -> None:
    owner = cluster.current_owner()
    other = OTHER[owner]
    records = cluster.start_records()
    for node in NODES:
        cluster.power_cut(node, some(seed=3))
    cluster.start(other)
    cluster.wait_in_service(other, WAIT_TIMEOUT_S)
    records.wait_more(20, WAIT_TIMEOUT_S)
    assert cluster.hierarchy(other).in_sync == [other]
    cluster.start(owner)
    cluster.wait_in_sync(other)
    records.stop()
    assert cluster.missing(records, other) == []


def test_owner_that_is_restored_from_image_yields_unless_forced(cluster: MirroredCluster) -> None:
    owner = cluster.current_owner()
    other = OTHER[owner]
    volumes = [cluster.machines[owner].data.image, cluster.machines[owner].state.image]

    def wait(condition, description):
        cluster.wait_until(condition, WAIT_TIMEOUT_S, description)

    def restore_owner():
        wait(lambda: cluster.api(other).take_out_of_service(HIERARCHY).accepted, "the stop is accepted")
        wait(lambda: cluster.hierarchy(other).owner is None, "the hierarchy has stopped")
        cluster.power_off(owner)
        for volume in volumes:
            shutil.copyfile(f"{volume}.old", volume)
        cluster.start(owner)
        wait(lambda: "restored" in cluster.hierarchy(other).nodes[owner].why_not, "the disk is recognized")
        assert not cluster.mirror(other).nodes[owner].in_sync

    def write_records():
        records = cluster.start_records(pause_s=0.2)
        records.wait_more(20, WAIT_TIMEOUT_S)
        records.stop()
        return records

    cluster.machines[owner].run("sync")
    for volume in volumes:
        shutil.copyfile(volume, f"{volume}.old")
    assert cluster.api(other).ask_mirror(TAG, "advance-generation").accepted
    records = write_records()
    restore_owner()
    assert not cluster.api(other).bring_in_service(HIERARCHY, owner).accepted
    cluster.switch_over(other)
    assert cluster.last_resync(other, owner).kind == "full"
    cluster.wait_in_sync(other)
    assert cluster.missing(records, other) == []

    write_records()
    restore_owner()
    wait(lambda: f"kage mirror force {TAG} {owner}" in status_advice(cluster, owner), "it names the command")
    cluster.kage_text(
        owner, "mirror", "force", TAG, owner, "--lose-writes-of", other, timeout_s=WAIT_TIMEOUT_S
    )
    cluster.wait_in_service(owner, WAIT_TIMEOUT_S)
    assert cluster.last_resync(owner, other).kind == "full"
    cluster.wait_in_sync(owner)


def test_force_discards_only_unreplicated_writes_on_both_nodes(
    cluster: MirroredCluster,
) -> None:
    """This test must run last, because it powers off the guests."""
    owner = cluster.current_owner()
    other = OTHER[owner]
    records = cluster.start_records()
    records.wait_more(20, WAIT_TIMEOUT_S)
    fail_standby(cluster, owner, records)
    alone = records.acknowledged()[-20:]  # Only the owner's replica has these records.
    cluster.power_cut(owner, some(seed=4))
    records.stop()
    cluster.start(other)
    cluster.wait_until(lambda: cluster.mirror(other).in_sync == [owner], WAIT_TIMEOUT_S, "its agent answers")
    for named in ([], [other]):
        refused = cluster.api(other).ask_mirror(TAG, "force", {"node": other, "lose_writes_of": named})
        assert not refused.accepted
    sacrifice = {"node": other, "lose_writes_of": [owner]}
    cluster.wait_until(
        lambda: cluster.api(other).ask_mirror(TAG, "force", sacrifice).accepted,
        WAIT_TIMEOUT_S,
        "it may be forced",
    )
    cluster.wait_in_service(other, WAIT_TIMEOUT_S)
    lost = cluster.missing(records, other)
    print(f"{len(lost)} of {len(records.acknowledged())} records are lost")
    assert set(alone) <= set(lost)
    assert lost == records.acknowledged()[-len(lost) :], "only the last ones, that its copy never got"

    later = cluster.start_records()
    later.wait_more(20, WAIT_TIMEOUT_S)
    cluster.start(owner)
    cluster.wait_in_sync(other)
    later.stop()
    assert cluster.missing(later, other) == []
    cluster.shut_down(other)
    assert cluster.differing_chunks() == []
    assert cluster.filesystem_errors() == ""
