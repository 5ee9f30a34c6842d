"""Tests of a mirror whose nodes run different kernels: the lab's usual one, and Debian's newest."""

from collections.abc import Iterator

import pytest

from tests.lab import kernels
from tests.lab.guest import Guest, poll_until
from tests.lab.lab import NODES, STABLE_GUEST, VmLab
from tests.lab.leg_images import read_image, record_block_size
from tests.lab.mirror_lab import MirrorLab, count_differing_blocks, shut_down
from tests.lab.writes import MOUNT, TIMEOUT_S
from tests.support.logs import LOGS, tails

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(900)]

NEW, OLD = NODES


class MixedLab(VmLab):
    """Two guests, of which the first runs the newer kernel."""

    def _guest(self, name: str) -> Guest:
        guest = (Guest if name == NEW else STABLE_GUEST)(name, self.vpc, self.directory, self._disk_mb)
        guest.kernel_package = (Guest.kernel_package or kernels.NEWEST) if name == NEW else ""
        return guest


@pytest.fixture
def mixed(built: None, request: pytest.FixtureRequest) -> Iterator[MirrorLab]:
    with MixedLab(disk_mb=24) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        lab.start()
        new, old = (guest.run("uname", "-r") for guest in lab.guests.values())
        print(new, old)
        assert new.split(".")[:2] != old.split(".")[:2]
        yield MirrorLab(lab)


def initialize(mirror: MirrorLab, verb: str) -> None:
    """Make the first replica with the newer kernel, and bring it in service."""
    for node in NODES:
        mirror.start_driver(node)
    mirror.call(NEW, "stand_by")
    poll_until(lambda: "this disk:" in mirror.drivers[NEW].output, TIMEOUT_S, "the disk has been inspected")
    mirror.control(NEW, verb)
    assert (job := mirror.wait_job(NEW))["state"] == "done", job
    mirror.call(OLD, "stand_by")
    mirror.promote(NEW, in_sync=(NEW,))


def stop(mirror: MirrorLab, node: str) -> None:
    """Append the node's name to a file on its mounted mirror, and take the mirror out of service."""
    mirror.wait_requested_set(node, NODES)
    mirror.lab.guests[node].shell(f"echo {node} >>{MOUNT}/owners; umount {MOUNT}")
    mirror.call(node, "remove")


def take_over(mirror: MirrorLab, node: str, target: str) -> list[str]:
    """Mount the mirror on `node`, wait until `target` is in sync, and return the names in the file."""
    mirror.call(target, "stand_by")
    mirror.wait_serving(target)
    mirror.promote(node, in_sync=NODES)
    mirror.wait_leg(node, "in-sync")
    assert mirror.call(node, "disk_format")["features"] == []
    return mirror.lab.guests[node].shell(f"mount /dev/md/dir1 {MOUNT}; cat {MOUNT}/owners").split()


def test_mirror_created_on_newer_kernel_moves_to_older_kernel_and_back(mixed: MirrorLab) -> None:
    initialize(mixed, "create")  # Without mkfs, nothing but the kit advances md's event counter.
    mixed.lab.guests[NEW].shell(f"mkfs.ext4 -q /dev/md/dir1; mount /dev/md/dir1 {MOUNT}")
    stop(mixed, NEW)
    for image in map(mixed.lab.disk, NODES):
        assert read_image(image).superblock.block_bytes == 0
        record_block_size(image, 512)  # Release 0.3.0 left the record on both legs.
    assert take_over(mixed, OLD, NEW) == [NEW]
    assert mixed.leg(OLD)["last_resync"]["kind"] == "union"
    stop(mixed, OLD)
    assert take_over(mixed, NEW, OLD) == [NEW, OLD]
    stop(mixed, NEW)
    shut_down(mixed.lab)
    assert count_differing_blocks(mixed.lab) == 0


def test_filesystem_converted_on_newer_kernel_moves_to_older_kernel(mixed: MirrorLab) -> None:
    mixed.lab.guests[NEW].run("mkfs.ext4", "-q", "/dev/vda", "12M")
    initialize(mixed, "convert")
    mixed.lab.guests[NEW].run("mount", "/dev/md/dir1", MOUNT)
    stop(mixed, NEW)
    assert read_image(mixed.lab.disk(OLD)).superblock.block_bytes == 0
    assert take_over(mixed, OLD, NEW) == [NEW]


def test_newer_kernel_creates_fine_bitmap_and_keeps_it_through_full_resync(mixed: MirrorLab) -> None:
    """With KAGE_KERNEL set to Linux 6.18.15, this covers a kernel that hides `bitmap/location`."""
    mixed.dead_after_ms = 30_000  # The emulated guest is slow.
    initialize(mixed, "create")
    mixed.wait_requested_set(NEW, NODES)
    assert mixed.leg(NEW)["last_resync"]["kind"] == "full"
    assert mixed.call(NEW, "details")["bitmap"]["fine"]
    mixed.lab.guests[NEW].shell(f"mkfs.ext4 -q /dev/md/dir1; mount /dev/md/dir1 {MOUNT}")
    stop(mixed, NEW)
    assert take_over(mixed, OLD, NEW) == [NEW]
    assert mixed.leg(OLD)["last_resync"]["kind"] == "union"
    assert mixed.call(OLD, "details")["bitmap"]["wrapped"]
