"""Test that adds a third node to a mirror and then removes the second, under write load."""

from __future__ import annotations

import pytest

from recovery_kits.mirror.server.identity import CONNECTION_NAME
from tests.lab.guest import look_until
from tests.lab.lab import ADDRESSES, QUICK, VmLab
from tests.lab.mirror_lab import MirrorLab, live_pids
from tests.lab.writes import LIMIT_S

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

FIRST, SECOND, THIRD = NODES = tuple(ADDRESSES)


def servers(mirror: MirrorLab, node: str) -> list[str]:
    """Return the pids of the node's connection processes. Each connection has its own."""
    return live_pids(mirror.lab.guests[node], CONNECTION_NAME)


@pytest.mark.usefixtures("built")
def test_target_keeps_connection_while_other_nodes_are_added_and_removed() -> None:
    with VmLab(NODES, disk_mb=16, kind=QUICK) as lab:
        lab.start()
        mirror = MirrorLab(lab)
        # Long, so that a busy host cannot cause a reconnect.
        mirror.nodes, mirror.dead_after_ms = (FIRST, SECOND), 60_000
        mirror.begin()
        with mirror.writing(FIRST) as writes:
            (server,) = servers(mirror, SECOND)
            mirror.reload(FIRST, SECOND, THIRD)
            mirror.wait_asked(FIRST, NODES)
            writes.go_on()
            assert servers(mirror, SECOND) == [server]

            (server,) = servers(mirror, THIRD)
            mirror.reload(FIRST, THIRD)
            places = "cat /sys/block/md*/md/raid_disks"
            look_until(lambda: lab.guests[FIRST].shell(places) == "2\n", LIMIT_S, "the second leg is gone")
            writes.go_on()
            assert servers(mirror, THIRD) == [server]
        print(f"the longest wait for an answer was {writes.longest_s():.1f} s")
        assert mirror.asked(FIRST)[-1] == [FIRST, THIRD]
        mirror.control(FIRST, "verify")
        assert mirror.job(FIRST)["text"] == "the copies are the same"

        left = lab.disk(SECOND).read_bytes()
        mirror.ask(SECOND, "withdraw")
        assert mirror.in_use()[SECOND][-2:] == [0, 0], "nothing serves the disk of the node that has left"
        # A dry run, which fails if the disk is still in use.
        lab.guests[SECOND].run("mkfs.ext4", "-F", "-n", "/dev/vda")
        assert lab.disk(SECOND).read_bytes() == left
