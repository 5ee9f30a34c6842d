"""Tests of an asynchronous mirror on real kernels: the data loss when the source fails, and the resync after
it.
"""

from collections.abc import Iterator

import pytest

from recovery_kits.mirror.server.identity import CONNECTION_NAME
from tests.lab.disk import DiskFault, nothing
from tests.lab.guest import Guest, poll_until
from tests.lab.lab import DEFAULT_GUEST, NODES, VmLab
from tests.lab.mirror_lab import MirrorLab, count_differing_blocks, live_pids, shut_down
from tests.lab.writes import MOUNT, TIMEOUT_S

pytestmark = [pytest.mark.exhaustive, pytest.mark.cluster]

DEVICE = "/dev/md/dir1"
DISK_MB = 16  # Small, because the relay is slow in an emulated guest.
RECORD_BYTES = 4_096
MAX_LAG_BYTES, MAX_LAG_MS = 1 << 20, 20_000


@pytest.fixture(scope="module")
def mirror(built: None) -> Iterator[MirrorLab]:
    """Provide an asynchronous mirror that is in service and mounted on one node, with both replicas in
    sync.
    """
    with VmLab(NODES, disk_mb=DISK_MB, kind=DEFAULT_GUEST) as lab:
        lab.start()
        mirror = MirrorLab(lab, mode="async", lag_most_bytes=MAX_LAG_BYTES, lag_within_ms=MAX_LAG_MS)
        # The source reconnects a leg that has stalled for a part of dead_after, and then reports no lag. That
        # must not happen between the target's hang and the power cut, even on a busy host.
        mirror.dead_after_ms = 40_000
        mirror.set_up()
        yield mirror


def test_switchover_loses_no_write_and_resyncs_only_changed_blocks(mirror: MirrorLab) -> None:
    source, target = roles(mirror)
    with mirror.writing(source.name, "kept") as writes:
        writes.wait_for_progress()
    source.run("umount", MOUNT)
    mirror.call(source.name, "remove")
    mirror.call(source.name, "stand_by")
    mirror.promote(target.name, in_sync=NODES)
    target.run("mount", DEVICE, MOUNT)
    assert writes.missing(target, "kept") == []
    assert mirror.wait_leg(target.name, "in-sync")["last_resync"]["kind"] == "union"


def test_source_failure_loses_at_most_max_lag_and_needs_full_resync(mirror: MirrorLab) -> None:
    """This test must run last, because it powers off the guests."""
    source, target = roles(mirror)
    source.shell(f"touch {MOUNT}/lost; sync")
    poll_until(lambda: mirror.leg(source.name).get("lag_bytes") == 0, TIMEOUT_S, "the target has the file")
    with mirror.writing(source.name, "lost") as writes:
        target.data.set_fault(DiskFault.HANG)
        poll_until(
            lambda: mirror.leg(source.name)["stalled_ms"] > 1_000, TIMEOUT_S, "writes wait at the bound"
        )
        lag_bytes = mirror.leg(source.name)["lag_bytes"]
        mirror.power_cut(source.name, nothing)
    # The backlog fits in the target's socket buffer. A live server might write all of it, and lose nothing.
    target.run("kill", "-KILL", *live_pids(target, CONNECTION_NAME))
    target.data.set_fault(DiskFault.NONE)
    mirror.promote(target.name, in_sync=NODES)
    target.run("mount", DEVICE, MOUNT)
    told, lost = writes.count(), writes.missing(target, "lost")
    lost_bytes = len(lost) * RECORD_BYTES
    print(f"lost: {len(lost)} of {told} writes, {lost_bytes} of {lag_bytes} bytes that were on their way")
    assert lost == list(range(told))[-len(lost) :], "a later write is there and an earlier one isn't"
    assert 0 < lost_bytes <= lag_bytes <= MAX_LAG_BYTES
    target.run("umount", MOUNT)
    target.run("fsck.ext4", "-fn", DEVICE)  # Exits with 0 only if the filesystem is clean.

    mirror.start(source.name)
    resync = mirror.wait_leg(target.name, "in-sync")["last_resync"]
    assert resync["kind"] == "full"
    mirror.call(target.name, "remove")
    shut_down(mirror.lab)
    assert count_differing_blocks(mirror.lab) == 0


def roles(mirror: MirrorLab) -> tuple[Guest, Guest]:
    """Return the guests that are currently the source and the target of the mirror."""
    guests = [mirror.lab.guests[node] for node in NODES]
    source, target = sorted(guests, key=lambda guest: str(mirror.call(guest.name, "details")["role"]))
    return source, target
