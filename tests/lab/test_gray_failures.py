"""Tests of gray failures in the reference cluster on a real mirror: disks that hang, fail, are slow or are
full.
"""

import pytest

from tests.lab.disk import DiskFault, some
from tests.lab.guest import Guest
from tests.lab.mirrored_cluster import ORDER, OTHER, TAG, WAIT_TIMEOUT_S, MirroredCluster
from tests.machines.reference import HIERARCHY, RESOURCE
from tests.machines.settings import Settings

pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.timeout(1_500),
]  # The tests take eight minutes on an idle host.

FILESYSTEM, STATE, FILLER = "/mnt/DIR1", "/mnt/disk/state", "filler"
DEAD_AFTER_MS = 10_000  # The value in the conservative preset.
SLOW_S = 0.1  # A disk latency that the application still tolerates.


@pytest.fixture(scope="module")
def settings() -> Settings:
    """Lower `slow_after`, so that the mirror reports a slow disk before the application times out."""
    return {f"{RESOURCE}.{TAG}.slow_after": "80ms"}


@pytest.fixture(scope="module")
def guest_kind() -> type[Guest]:
    """Use emulation, because User-Mode Linux hangs instead of exiting when the owner resets itself."""
    return Guest


def slow_down(cluster: MirroredCluster, node: str) -> None:
    """Delay every request to the node's mirror disk by SLOW_S."""
    cluster.machines[node].data.slow_s = SLOW_S
    cluster.machines[node].data.set_fault(DiskFault.SLOW)


def test_owner_with_hanging_disk_self_fences_and_standby_takes_over(
    cluster: MirroredCluster,
) -> None:
    owner = cluster.current_owner()
    heir, machine = OTHER[owner], cluster.machines[owner]
    records = cluster.start_records()
    machine.data.set_fault(DiskFault.HANG)
    cluster.wait_in_service(heir, WAIT_TIMEOUT_S)
    records.wait_more(20, WAIT_TIMEOUT_S)
    print(f"longest wait {records.longest_wait_s():.1f} s")
    machine.data.set_fault(DiskFault.NONE)  # QEMU does not exit while disk requests are pending.
    # A process that is blocked on the disk cannot be killed, so the node can only stop it by self-fencing.
    cluster.wait_until(lambda: not machine.on, WAIT_TIMEOUT_S, f"{owner} is off")
    assert "sysrq: Resetting" in machine.console.read_text()
    cluster.start(owner)
    cluster.wait_in_sync(heir)
    records.stop()
    assert cluster.missing(records, heir) == []
    # A node that had to reset itself takes nothing over until the operator clears the failure.
    assert cluster.api(owner).recover("cyde_5_0").accepted


@pytest.mark.parametrize("trouble", [DiskFault.FAIL, DiskFault.FULL], ids=str)
def test_failed_or_full_owner_disk_causes_clean_failover_and_resync(
    cluster: MirroredCluster, trouble: DiskFault
) -> None:
    owner = cluster.current_owner()
    heir, machine = OTHER[owner], cluster.machines[owner]
    records = cluster.start_records()
    machine.data.set_fault(trouble)
    cluster.wait_in_service(heir, WAIT_TIMEOUT_S)
    assert cluster.removed(owner) == [*reversed(ORDER)]
    assert cluster.hierarchy(heir).in_sync == [heir]
    records.wait_more(20, WAIT_TIMEOUT_S)
    print(f"longest wait {records.longest_wait_s():.1f} s")
    assert machine.on, "its service could be removed: there was no need for a reset"
    machine.data.set_fault(DiskFault.NONE)
    cluster.wait_in_sync(heir)
    records.stop()
    assert cluster.missing(records, heir) == []
    # Clear the failure, or the service could not move back to this node.
    assert cluster.api(owner).recover(TAG).accepted


def test_slow_target_disk_is_reported_without_failover(cluster: MirroredCluster) -> None:
    owner = cluster.current_owner()
    other = OTHER[owner]
    records = cluster.start_records()
    before = last_event_id(cluster, owner)
    slow_down(cluster, other)
    cluster.wait_until(
        lambda: f"kage mirror pause {TAG} {other}" in event_texts(cluster, owner, "resource-unknown", before),
        WAIT_TIMEOUT_S,
        "it is told",
    )
    assert sorted(cluster.hierarchy(owner).in_sync) == sorted([owner, other])
    records.wait_more(3, WAIT_TIMEOUT_S)
    cluster.machines[other].data.set_fault(DiskFault.NONE)
    cluster.wait_until(
        lambda: event_texts(cluster, owner, "resource-recovered", before), WAIT_TIMEOUT_S, "it is over"
    )
    assert cluster.current_owner() == owner
    records.stop()
    assert cluster.missing(records, owner) == []


def test_slow_target_is_dropped_until_operator_requests_resync(cluster: MirroredCluster) -> None:
    owner = cluster.current_owner()
    other = OTHER[owner]
    reconfigure(cluster, "drop")
    records = cluster.start_records()
    slow_down(cluster, other)
    cluster.wait_until(
        lambda: cluster.hierarchy(owner).in_sync == [owner], WAIT_TIMEOUT_S, "it goes on without it"
    )
    records.wait_more(20, WAIT_TIMEOUT_S)
    assert cluster.current_owner() == owner
    cluster.machines[other].data.set_fault(DiskFault.NONE)
    assert cluster.api(owner).ask_mirror(TAG, "resync", {"node": other}).accepted
    cluster.wait_in_sync(owner)
    assert cluster.last_resync(owner, other).kind == "union"
    records.stop()
    assert cluster.missing(records, owner) == []
    print(f"longest wait {records.longest_wait_s():.1f} s")
    reconfigure(cluster, "tell")


def reconfigure(cluster: MirroredCluster, slow_target: str) -> None:
    """Set `slow_target` on both nodes. The hierarchy is out of service during the change."""
    owner = cluster.current_owner()
    assert cluster.api(owner).take_out_of_service(HIERARCHY).accepted
    cluster.wait_until(
        lambda: cluster.hierarchy(owner).owner is None, WAIT_TIMEOUT_S, "the hierarchy is out of service"
    )
    cluster.configure({f"{RESOURCE}.{TAG}.slow_target": slow_target})
    for node in OTHER:
        answer = cluster.api(node).reload_config()
        assert answer.accepted, answer
    assert cluster.api(owner).bring_in_service(HIERARCHY, owner).accepted
    cluster.wait_in_service(owner, WAIT_TIMEOUT_S)
    cluster.wait_in_sync(owner)


def test_full_filesystem_is_reported_without_failover(cluster: MirroredCluster) -> None:
    owner = cluster.current_owner()
    machine, before = cluster.machines[owner], last_event_id(cluster, owner)
    fill(machine, FILESYSTEM)
    cluster.wait_until(
        lambda: "is full" in event_texts(cluster, owner, "resource-unknown", before, "fs-dir1"),
        WAIT_TIMEOUT_S,
        "it is told",
    )
    machine.run("rm", f"{FILESYSTEM}/{FILLER}")
    cluster.wait_until(
        lambda: event_texts(cluster, owner, "resource-recovered", before, "fs-dir1"),
        WAIT_TIMEOUT_S,
        "it is over",
    )
    assert cluster.current_owner() == owner
    records = cluster.start_records()
    records.stop()
    assert cluster.missing(records, owner) == []


def test_writes_block_until_reduced_in_sync_set_can_be_persisted(
    cluster: MirroredCluster,
) -> None:
    """The owner's state directory is on a full disk when the other node fails."""
    owner = cluster.current_owner()
    other, machine, before = OTHER[owner], cluster.machines[owner], last_event_id(cluster, owner)
    records = cluster.start_records()
    fill(machine, STATE)
    cluster.power_cut(other, some(seed=1))
    cluster.wait_until(
        lambda: event_texts(cluster, owner, "store-failed", before, None), WAIT_TIMEOUT_S, "it is told"
    )
    waiting = len(records.acknowledged())
    cluster.wait_until(
        lambda: stalled_ms(cluster, owner, other) > 2 * DEAD_AFTER_MS, WAIT_TIMEOUT_S, "writes wait for long"
    )
    assert len(records.acknowledged()) - waiting <= 1  # One write may have been in flight.
    machine.run("rm", f"{STATE}/{FILLER}")
    records.wait_more(20, WAIT_TIMEOUT_S)
    assert cluster.hierarchy(owner).in_sync == [owner]
    assert event_texts(cluster, owner, "store-mended", before, None)
    cluster.start(other)
    cluster.wait_in_sync(owner)
    records.stop()
    assert cluster.missing(records, owner) == []


def fill(machine: Guest, folder: str) -> None:
    """Fill the filesystem that contains `folder` to its last block."""
    machine.run(
        "dd",
        "if=/dev/zero",
        f"of={folder}/{FILLER}",
        "bs=64k",
        "conv=fsync",
        check=False,
        timeout_s=WAIT_TIMEOUT_S,
    )


def stalled_ms(cluster: MirroredCluster, source: str, node: str) -> int:
    """Return how long the replica on `node` has not responded to the source, in milliseconds."""
    leg = cluster.mirror(source).leg(node)
    return leg.stalled_ms if leg is not None else 0


def last_event_id(cluster: MirroredCluster, node: str) -> int:
    """Return the id of the node's most recent event."""
    return max(each.id for each in cluster.events(node))


def event_texts(cluster: MirroredCluster, node: str, kind: str, after: int, tag: str | None = TAG) -> str:
    """Return the texts of the node's events with the given kind and tag, and with an id greater than
    `after`.
    """
    return "\n".join(each.text for each in cluster.events(node, kind) if each.tag == tag and each.id > after)
