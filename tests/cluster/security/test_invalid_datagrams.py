"""Tests that the agent drops invalid, replayed and truncated datagrams on its comm paths."""

import sys
from pathlib import Path

import pytest

from tests.cluster.cluster import LONG_DEAD_AFTER, Cluster, now_ms
from tests.machines.lab import NODES

pytestmark = pytest.mark.cluster

PORT = 7400
ADDRESSES = ("10.0.3.4", "10.0.12.4")  # The addresses of db-01.


@pytest.mark.parametrize("cluster", [LONG_DEAD_AFTER], indirect=True)
def test_flood_of_invalid_datagrams_from_peer_address_has_no_effect(cluster: Cluster, tmp_path: Path) -> None:
    recording = tmp_path / "recording"
    here = Path(__file__).parents[1]
    cluster.vpc.run(sys.executable, str(here / "capture.py"), str(recording), str(PORT), "20")

    before, pid = cluster.status("db-01"), cluster.agents["db-01"].pid()
    hierarchy, mark = cluster.placement("db-01"), now_ms()
    flood = (sys.executable, str(here.parent / "comm/flood.py"), "10", str(recording), str(PORT), *ADDRESSES)
    sent = int(cluster.machines["db-02"].run(*flood, timeout_s=30))
    assert sent > 10_000

    after = cluster.status("db-01")
    more = {
        reason: count - before.counters.dropped.get(reason, 0)
        for reason, count in after.counters.dropped.items()
    }
    assert min(more.get(reason, 0) for reason in ("length", "magic", "replay", "seal")) > 100, more
    assert cluster.agents["db-01"].pid() == pid
    assert cluster.placement("db-01") == hierarchy
    lost = ("peer-lost", "path-down", "ownership-sought", "ownership-lost", "resource-failed")
    assert not [event for node in NODES for event in cluster.events_since(mark, node, *lost)]
    assert after.counters.heartbeats_heard - before.counters.heartbeats_heard > 100, "of 200 in 10 s"
    cluster.wait_connected()
