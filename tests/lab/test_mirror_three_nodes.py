"""Test of a mirror on three nodes whose sources fail one after the other. All replicas must end up
identical.
"""

from collections.abc import Iterator

import pytest

from tests.lab.disk import some
from tests.lab.guest import poll_until
from tests.lab.lab import ADDRESSES, DEFAULT_GUEST, VmLab
from tests.lab.mirror_lab import MirrorLab, count_differing_blocks, shut_down
from tests.lab.writes import MOUNT, TIMEOUT_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.timeout(1_500),
]  # The test takes two minutes on an idle host.

FIRST, SECOND, THIRD = NODES = tuple(ADDRESSES)
LEG_MB, LARGER_MB = 20, 24
SIZE_BYTES = LEG_MB << 20


@pytest.fixture
def mirror(built: None) -> Iterator[MirrorLab]:
    """Provide a mirror that is in service and mounted on the first node, with all three replicas in sync."""
    with VmLab(NODES, disk_mb=LARGER_MB, kind=DEFAULT_GUEST) as lab:
        lab.start()
        mirror = MirrorLab(lab, "/dev/dm-0", leg_mb=LEG_MB)
        mirror.set_up()
        yield mirror


def take_over(mirror: MirrorLab, node: str, *, in_sync: tuple[str, ...]) -> None:
    """Bring the mirror in service on `node` and mount it, with `in_sync` as the voters' in-sync set."""
    mirror.promote(node, in_sync=in_sync)
    mirror.lab.guests[node].run("mount", "/dev/md/dir1", MOUNT)


def wait_all_in_sync(mirror: MirrorLab) -> None:
    """Wait until the third node has requested an in-sync set with all three replicas."""
    poll_until(lambda: mirror.requested_sets(THIRD)[-1] == list(NODES), TIMEOUT_S, "all copies count")


def grow(mirror: MirrorLab, node: str) -> str:
    """Grow the mirror, assert that its filesystem is larger, and return the message for the operator."""
    blocks = f"stat -f -c %b {MOUNT}"
    before = int(mirror.lab.guests[node].shell(blocks))
    mirror.control(node, "grow")
    job = mirror.wait_job(node)
    assert job["state"] == "done", job
    assert int(mirror.lab.guests[node].shell(blocks)) > before
    return str(job["text"])


def test_two_consecutive_source_failures_lose_no_acknowledged_write(mirror: MirrorLab) -> None:
    lab, guests = mirror.lab, mirror.lab.guests
    counted = [[FIRST], [FIRST, SECOND], [FIRST, THIRD], list(NODES)]
    assert all(asked in counted for asked in mirror.requested_sets(FIRST))
    assert mirror.requested_sets(FIRST)[-1] == list(NODES)
    guests[FIRST].shell(f"echo kept >{MOUNT}/kept; sync {MOUNT}/kept")
    mirror.wait_settled(SIZE_BYTES // 8)

    with mirror.writing(FIRST, "first") as first:
        mirror.power_cut(FIRST, some(seed=1))
    take_over(mirror, SECOND, in_sync=NODES)
    assert mirror.requested_sets(SECOND)[0] == [SECOND]
    assert first.missing(guests[SECOND], "first") == []
    with mirror.writing(SECOND, "second") as second:
        surviving = mirror.wait_leg(SECOND, "in-sync", node=THIRD)["last_resync"]
        poll_until(
            lambda: mirror.requested_sets(SECOND)[-1] == [SECOND, THIRD], TIMEOUT_S, "the third copy counts"
        )
        second.wait_for_progress()
        mirror.power_cut(SECOND, some(seed=2))
    take_over(mirror, THIRD, in_sync=(SECOND, THIRD))
    assert first.missing(guests[THIRD], "first") == []
    assert second.missing(guests[THIRD], "second") == []

    with mirror.writing(THIRD, "third") as third:
        for node in (FIRST, SECOND):
            mirror.start(node)
        back = [mirror.wait_leg(THIRD, "in-sync", node=node)["last_resync"] for node in (FIRST, SECOND)]
        wait_all_in_sync(mirror)

        lab.cut(FIRST)
        mirror.wait_leg(THIRD, "dropped", "unreachable", node=FIRST)
        # One target is dropped, and the other stays in sync.
        assert mirror.requested_sets(THIRD)[-1] == [SECOND, THIRD]
        assert mirror.leg(THIRD, SECOND)["state"] == "in-sync"
        third.wait_for_progress()
        lab.heal()
        back.append(mirror.wait_leg(THIRD, "in-sync", node=FIRST)["last_resync"])
    wait_all_in_sync(mirror)
    assert {each["kind"] for each in (surviving, *back)} == {"union"}
    assert max(each["bytes"] for each in (surviving, *back)) < SIZE_BYTES // 2

    mirror.enlarge(LARGER_MB)
    larger = grow(mirror, THIRD)
    for writes, name in ((first, "first"), (second, "second"), (third, "third")):
        assert writes.missing(guests[THIRD], name) == []
    acknowledged = sum(writes.count() for writes in (first, second, third))
    copied = [each["bytes"] for each in (surviving, *back)]
    print(f"{acknowledged} records, {copied} of {SIZE_BYTES} bytes copied, longest {third.longest_s()} s")
    print(larger)

    guests[THIRD].run("umount", MOUNT)
    mirror.call(THIRD, "remove")
    shut_down(lab)
    assert count_differing_blocks(lab) == 0
