"""Test of three nodes with agents: the service fails over twice, and only to a node with an in-sync
replica.
"""

from collections.abc import Iterator

import pytest

from tests.lab.disk import some
from tests.lab.mirror_lab import count_differing_blocks, shut_down
from tests.lab.three_node_cluster import HIERARCHY, NODES, ThreeNodeCluster
from tests.lab.writes import writing
from tests.support.logs import LOGS, tails

# The test takes a few minutes on an idle host.
pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_000)]

FIRST, SECOND, THIRD = NODES


@pytest.fixture
def trio(built: None, request: pytest.FixtureRequest) -> Iterator[ThreeNodeCluster]:
    """Provide a three-node cluster that is in service on the first node, with a replica on the second."""
    with ThreeNodeCluster() as trio:
        request.node.stash[LOGS] = lambda: tails(trio.logs)
        trio.set_up()
        yield trio


def test_mirror_extended_to_three_nodes_fails_over_only_to_in_sync_replicas(
    trio: ThreeNodeCluster,
) -> None:
    guests = trio.guests
    with writing(guests[FIRST], "first") as first:
        trio.extend()  # The array was created with two legs.
        trio.wait_in_sync(FIRST, *NODES)
        first.wait_for_progress()
        trio.power_cut(FIRST, some(seed=1))
    trio.wait_in_service(SECOND)
    assert first.missing(guests[SECOND], "first") == []

    with writing(guests[SECOND], "second") as second:
        trio.wait_in_sync(SECOND, SECOND, THIRD)
        second.wait_for_progress()
        trio.power_cut(SECOND, some(seed=2))
    trio.wait(lambda: trio.last_event_id(THIRD, "peer-lost", SECOND), f"{THIRD} has noticed")
    trio.start(FIRST)  # This node has the highest priority, but lacks the second node's writes.
    trio.wait_in_service(THIRD)
    lost, heard = (
        trio.last_event_id(THIRD, "peer-lost", SECOND),
        trio.last_event_id(THIRD, "peer-alive", FIRST),
    )
    # The third node had no majority until the first returned.
    assert 0 < lost < heard < trio.last_event_id(THIRD, "in-service")
    for writes, name in ((first, "first"), (second, "second")):
        assert writes.missing(guests[THIRD], name) == []

    with writing(guests[THIRD], "third") as third:
        trio.start(SECOND)
        trio.wait_in_sync(THIRD, *NODES)
        third.wait_for_progress()
    assert third.missing(guests[THIRD], "third") == []
    print(f"{sum(each.count() for each in (first, second, third))} records")

    assert trio.api(THIRD).take_out_of_service(HIERARCHY).accepted
    trio.wait(lambda: trio.hierarchy(THIRD).owner is None, "no node is running the hierarchy")
    shut_down(trio)
    assert count_differing_blocks(trio) == 0
