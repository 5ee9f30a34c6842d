"""Test of an asynchronous, encrypted mirror on three nodes: a target fails under load, and then the
source.
"""

from collections.abc import Iterator

import pytest

from recovery_kits.mirror.server.identity import CONNECTION_NAME
from tests.lab.disk import DiskFault, nothing, some
from tests.lab.guest import poll_until
from tests.lab.lab import ADDRESSES, DEFAULT_GUEST, VmLab
from tests.lab.mirror_lab import DEAD_AFTER_MS, MirrorLab, count_differing_blocks, live_pids, shut_down
from tests.lab.writes import MOUNT, TIMEOUT_S
from tests.support.logs import LOGS, tails

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_500)]

FIRST, SECOND, THIRD = NODES = tuple(ADDRESSES)
DISK_MB = 16  # Small, because encryption is slow in an emulated guest.
RECORD_BYTES = 4_096
MAX_LAG_BYTES, MAX_LAG_MS = 1 << 20, 20_000


@pytest.fixture
def mirror(built: None, request: pytest.FixtureRequest) -> Iterator[MirrorLab]:
    """Provide an asynchronous mirror that is in service and mounted on the first node, with all replicas in
    sync.
    """
    with VmLab(NODES, disk_mb=DISK_MB, kind=DEFAULT_GUEST) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        lab.start()
        mirror = MirrorLab(
            lab, mode="async", tls=True, lag_most_bytes=MAX_LAG_BYTES, lag_within_ms=MAX_LAG_MS
        )
        mirror.set_up()
        poll_until(lambda: mirror.requested_sets(FIRST)[-1] == list(NODES), TIMEOUT_S, "all copies count")
        yield mirror


def test_failed_target_resyncs_and_source_failure_loses_at_most_max_lag(
    mirror: MirrorLab,
) -> None:
    lab, source, heir = mirror.lab, mirror.lab.guests[FIRST], mirror.lab.guests[THIRD]
    source.shell(f"echo kept >{MOUNT}/kept; sync {MOUNT}/kept")
    mirror.wait_settled(DISK_MB << 17)
    with mirror.writing(FIRST) as writes:
        mirror.power_cut(SECOND, some(seed=1))
        poll_until(
            lambda: mirror.requested_sets(FIRST)[-1] == [FIRST, THIRD], TIMEOUT_S, "it goes on without it"
        )
        writes.wait_for_progress()
        assert mirror.leg(FIRST, THIRD)["state"] == "in-sync"
        print(f"a target died: the longest write took {writes.longest_s():.1f} s")
        assert writes.longest_s() <= DEAD_AFTER_MS / 1_000 + 2
        mirror.start(SECOND)
        back = mirror.wait_leg(FIRST, "in-sync", node=SECOND)["last_resync"]
        assert back["kind"] == "union"
        print(f"{back['bytes']} of {DISK_MB << 20} bytes copied")
        poll_until(lambda: mirror.requested_sets(FIRST)[-1] == list(NODES), TIMEOUT_S, "all copies count")
        writes.wait_for_progress()

    source.shell(f"touch {MOUNT}/lost; sync")
    poll_until(lambda: mirror.leg(FIRST, THIRD)["lag_bytes"] == 0, TIMEOUT_S, "the heir has the file")
    with mirror.writing(FIRST, "lost") as late:
        heir.data.set_fault(DiskFault.HANG)
        poll_until(
            lambda: mirror.leg(FIRST, THIRD)["stalled_ms"] > 1_000, TIMEOUT_S, "writes wait at the bound"
        )
        lag_bytes = mirror.leg(FIRST, THIRD)["lag_bytes"]
        mirror.power_cut(FIRST, nothing)
    # The backlog fits in the target's socket buffer. A live server might write all of it, and lose nothing.
    heir.run("kill", "-KILL", *live_pids(heir, CONNECTION_NAME))
    heir.data.set_fault(DiskFault.NONE)
    mirror.promote(THIRD, in_sync=NODES)
    heir.run("mount", "/dev/md/dir1", MOUNT)
    assert writes.missing(heir) == []
    told, lost = late.count(), late.missing(heir, "lost")
    lost_bytes = len(lost) * RECORD_BYTES
    print(f"lost: {len(lost)} of {told} writes, {lost_bytes} of {lag_bytes} bytes that were on their way")
    assert lost == list(range(told))[-len(lost) :], "a later write is there and an earlier one isn't"
    assert 0 < lost_bytes <= lag_bytes <= MAX_LAG_BYTES

    # The other target may have writes that the new source never received, so it needs a full resync too.
    assert mirror.wait_leg(THIRD, "in-sync", node=SECOND)["last_resync"]["kind"] == "full"
    mirror.start(FIRST)
    assert mirror.wait_leg(THIRD, "in-sync", node=FIRST)["last_resync"]["kind"] == "full"
    heir.run("umount", MOUNT)
    mirror.call(THIRD, "remove")
    shut_down(lab)
    assert count_differing_blocks(lab) == 0
