"""Repeated power cuts of the owner under write load, with a check that no acknowledged write is lost."""

import random

from tests.lab.disk import some
from tests.lab.mirrored_cluster import OTHER, WAIT_TIMEOUT_S, MirroredCluster
from tests.machines.client import now_s


def cut_power_repeatedly(cluster: MirroredCluster, batch: range) -> None:
    """Cut the owner's power once for each number in `batch` while a client writes records.

    After each cut, assert that the standby takes over with every acknowledged record, and wait until the
    restarted node is in sync again.
    """
    rng = random.Random(4 + batch.start)
    resets_before = cluster.resets
    records = cluster.start_records()
    for kill in batch:
        owner = cluster.current_owner()
        standby = OTHER[owner]
        records.wait_more(rng.randrange(5, 40), WAIT_TIMEOUT_S)
        since = now_s()
        cluster.power_cut(owner, some(seed=kill))
        cluster.wait_in_service(standby, WAIT_TIMEOUT_S)
        assert cluster.restored(standby) == [*cluster.order]
        records.wait_more(20, WAIT_TIMEOUT_S)
        outage_s = records.longest_wait_s(since)
        print(f"kill {kill + 1}: outage {outage_s:.1f} s; {cluster.timeline_summary(standby)}", flush=True)
        assert cluster.missing(records, standby) == []
        cluster.start(owner)
        cluster.wait_in_sync(standby)
    records.stop()
    assert cluster.missing(records, cluster.current_owner()) == []
    count, longest_s = len(records.acknowledged()), records.longest_wait_s()
    print(f"{len(batch)} kills, {count} records, longest wait {longest_s:.1f} s", flush=True)
    assert 3 * (cluster.resets - resets_before) <= len(batch), (
        "too many guests reset themselves; check whether the host is overloaded"
    )
