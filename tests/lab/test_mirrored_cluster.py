"""Tests that the reference cluster on a real mirror loses no acknowledged record in a failover or a
partition.
"""

import os

import pytest

from tests.lab.batches import CUTS_PER_BATCH, batch_name, batches
from tests.lab.mirror_lab import wait_settled
from tests.lab.mirrored_cluster import ORDER, OTHER, WAIT_TIMEOUT_S, MirroredCluster
from tests.lab.power_cuts import cut_power_repeatedly
from tests.machines.reference import NODES

KILLS = int(os.environ.get("KAGE_KILLS", "5"))
pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.start_first,
    pytest.mark.cluster,
    pytest.mark.timeout(1_500 + 300 * min(KILLS, CUTS_PER_BATCH)),
]  # The tests need a third of this timeout on an idle host.


def test_start_and_switchover_follow_dependency_order_and_lose_no_record(
    cluster: MirroredCluster,
) -> None:
    source, target = NODES
    already = [tag for tag in ORDER if tag != "route-vip"]  # The routes initially point to the source.
    assert cluster.restored(source) in ([*ORDER], already)
    # The first resync can leave marks that a switchover would copy. Their sweep precedes the equalization.
    cluster.wait_equalized(source)
    records = cluster.start_records()
    cluster.switch_over(target)
    assert cluster.removed(source) == [*reversed(ORDER)]
    assert cluster.restored(target) == [*ORDER]
    records.wait_more(20, WAIT_TIMEOUT_S)
    records.stop()
    assert cluster.missing(records, target) == []
    cluster.wait_in_sync(target)
    attach_ms = cluster.mirror(target).nodes[target].details.attach_ms
    # The start waits for at most 10 s, which the guests can exceed on a busy host.
    assert attach_ms >= 10_000 or cluster.last_resync(target, source).bytes == 0
    print(f"longest wait {records.longest_wait_s():.1f} s")


@pytest.mark.parametrize("batch", batches(KILLS), ids=batch_name)
def test_repeated_owner_power_cuts_lose_no_acknowledged_record(
    cluster: MirroredCluster, batch: range
) -> None:
    cut_power_repeatedly(cluster, batch)


def test_owner_continues_alone_in_partition_and_resyncs_target_afterwards(cluster: MirroredCluster) -> None:
    owner = cluster.current_owner()
    other = OTHER[owner]
    records = cluster.start_records()
    size = cluster.disk_bytes(other)
    wait_settled([cluster.machines[node].data.image for node in (owner, other)], size // 4)
    cluster.network.partition(*NODES)
    cluster.wait_until(
        lambda: cluster.hierarchy(owner).in_sync == [owner],
        WAIT_TIMEOUT_S,
        f"{owner} goes on without {other}",
    )
    records.wait_more(20, WAIT_TIMEOUT_S)
    assert not cluster.in_service(other)
    assert cluster.owner(other) == owner
    cluster.network.heal()
    cluster.wait_in_sync(owner)
    records.stop()
    assert cluster.missing(records, owner) == []
    resync = cluster.last_resync(owner, other)
    assert resync.kind == "union"
    assert resync.bytes < size // 2
    print(f"{resync.bytes} of {size} bytes copied, longest wait {records.longest_wait_s():.1f} s")

    cluster.shut_down(cluster.current_owner())
    assert cluster.differing_chunks() == []
    assert cluster.filesystem_errors() == ""
