"""Test that adds a third node to a mirror and then removes the second, under write load."""

import pytest

from recovery_kits.mirror.server.identity import CONNECTION_NAME
from tests.lab.guest import poll_until
from tests.lab.lab import ADDRESSES, DEFAULT_GUEST, VmLab
from tests.lab.mirror_lab import MirrorLab, live_pids
from tests.lab.writes import TIMEOUT_S

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(900)]

FIRST, SECOND, THIRD = NODES = tuple(ADDRESSES)


def servers(mirror: MirrorLab, node: str) -> list[str]:
    """Return the pids of the node's connection processes. Each connection has its own."""
    return live_pids(mirror.lab.guests[node], CONNECTION_NAME)


@pytest.mark.usefixtures("built")
def test_target_keeps_connection_while_other_nodes_are_added_and_removed() -> None:
    with VmLab(NODES, disk_mb=16, kind=DEFAULT_GUEST) as lab:
        lab.start()
        mirror = MirrorLab(lab)
        # Long, so that a busy host cannot cause a reconnect.
        mirror.nodes, mirror.dead_after_ms = (FIRST, SECOND), 60_000
        mirror.set_up()
        with mirror.writing(FIRST) as writes:
            (server,) = servers(mirror, SECOND)
            mirror.reload(FIRST, SECOND, THIRD)
            mirror.wait_requested_set(FIRST, NODES)
            writes.wait_for_progress()
            assert servers(mirror, SECOND) == [server]

            (server,) = servers(mirror, THIRD)
            mirror.reload(FIRST, THIRD)
            places = "cat /sys/block/md*/md/raid_disks"
            poll_until(lambda: lab.guests[FIRST].shell(places) == "2\n", TIMEOUT_S, "the second leg is gone")
            writes.wait_for_progress()
            assert servers(mirror, THIRD) == [server]
        print(f"the longest wait for an answer was {writes.longest_s():.1f} s")
        assert mirror.requested_sets(FIRST)[-1] == [FIRST, THIRD]
        mirror.control(FIRST, "verify")
        assert mirror.wait_job(FIRST)["text"] == "the replicas are identical"

        left = lab.disk(SECOND).read_bytes()
        mirror.call(SECOND, "withdraw")
        assert mirror.device_and_process_counts()[SECOND][-2:] == [0, 0], (
            "nothing serves the disk of the node that has left"
        )
        # A dry run, which fails if the disk is still in use.
        lab.guests[SECOND].run("mkfs.ext4", "-F", "-n", "/dev/vda")
        assert lab.disk(SECOND).read_bytes() == left
