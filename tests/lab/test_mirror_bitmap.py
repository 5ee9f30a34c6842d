"""Tests of `grow`, and of `rebuild-bitmap` on a mirror in use, with and without a power cut between its
steps.
"""

import pytest

from tests.lab.disk import some
from tests.lab.guest import poll_until
from tests.lab.mirror_lab import MirrorLab
from tests.lab.pair import NODES, SOURCE, TARGET, assert_legs_equal
from tests.lab.writes import MOUNT, TIMEOUT_S

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(600)]

STALLING_MDADM = """
real=$(command -v mdadm)
cat >/usr/local/sbin/mdadm <<END
#!/bin/sh
$real "\\$@" || exit
case "\\$*" in *{option}*) touch /run/stalled; sleep 600;; esac
END
chmod +x /usr/local/sbin/mdadm
"""


def chunk_kib(mirror: MirrorLab, source: str) -> int:
    bitmap = mirror.call(source, "details")["bitmap"]
    return int(bitmap["chunk_bytes"]) >> 10 if bitmap else 0


def configure(mirror: MirrorLab, kib: int) -> None:
    """Restart both kits with another `bitmap_chunk_kib`."""
    mirror.parameters["bitmap_chunk_kib"] = kib
    for node in NODES:
        mirror.kill_driver(node)
        mirror.start_driver(node)
    mirror.call(TARGET, "stand_by")
    mirror.promote(SOURCE, in_sync=NODES)
    mirror.wait_leg(SOURCE, "in-sync")


def test_grow_completes_a_run_that_left_the_filesystem_smaller(calm: MirrorLab) -> None:
    guest, blocks = calm.lab.guests[SOURCE], f"stat -f -c %b {MOUNT}"
    guest.shell(f"umount {MOUNT} && mkfs.ext4 -qF /dev/md/dir1 32M && mount /dev/md/dir1 {MOUNT}")
    before = int(guest.shell(blocks))
    calm.control(SOURCE, "grow")
    assert calm.wait_job(SOURCE)["text"].startswith("the mirror had already grown")
    assert int(guest.shell(blocks)) > 2 * before
    assert guest.shell("cat /sys/block/md*/md/last_sync_action").strip() == "resync"
    assert_legs_equal(calm, SOURCE)


def test_chunk_size_changes_only_by_rebuild_bitmap_and_without_resync(calm: MirrorLab) -> None:
    configure(calm, 256)
    assert chunk_kib(calm, SOURCE) == 64
    with calm.writing(SOURCE) as writes:
        calm.control(SOURCE, "rebuild-bitmap")
        assert (
            calm.wait_job(SOURCE)["text"] == "rebuilt the bitmap with chunks of 256 KiB (previously 64 KiB)"
        )
        writes.wait_for_progress()
        assert (calm.leg(SOURCE)["state"], calm.leg(SOURCE)["last_resync"]) == ("in-sync", None)
        calm.control(SOURCE, "pause", node=TARGET)
        calm.wait_leg(SOURCE, "paused")
        assert "is not in sync" in calm.expect_job_error(SOURCE, "rebuild-bitmap")
        writes.wait_for_progress()
        calm.control(SOURCE, "resume", node=TARGET)
        assert calm.wait_leg(SOURCE, "in-sync")["last_resync"]["kind"] == "union"
    assert_legs_equal(calm, SOURCE)


@pytest.mark.parametrize(
    ("option", "kib", "survivor"),
    [("--bitmap=none", 512, SOURCE), ("--bitmap=internal", 1024, SOURCE), ("--bitmap=none", 2048, TARGET)],
)
def test_power_cut_during_rebuild_loses_no_write(
    calm: MirrorLab, option: str, kib: int, survivor: str
) -> None:
    """Cut the power after the mdadm call with `option`. The last case leaves the mirror on the target."""
    configure(calm, 256)
    calm.control(SOURCE, "rebuild-bitmap", kind="coarse")  # mdadm creates only this kind.
    assert calm.wait_job(SOURCE)["state"] == "done"
    configure(calm, kib)
    source, guest = calm.lab.guests[SOURCE], calm.lab.guests[survivor]
    source.shell(STALLING_MDADM.format(option=option))
    with calm.writing(SOURCE, f"writes-{kib}") as writes:
        calm.control(SOURCE, "rebuild-bitmap")
        poll_until(lambda: "stalled" in source.run("ls", "/run"), TIMEOUT_S, "the rebuild has stalled")
        writes.wait_for_progress()
        calm.power_cut(SOURCE, some(seed=kib))
    calm.start(SOURCE)
    calm.promote(survivor, in_sync=NODES)
    guest.run("mount", "/dev/md/dir1", MOUNT)
    assert writes.missing(guest, f"writes-{kib}") == []
    print(calm.wait_leg(survivor, "in-sync")["last_resync"])
    assert chunk_kib(calm, survivor) == kib
    assert_legs_equal(calm, survivor)
