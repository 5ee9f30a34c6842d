"""Tests of mirrors with default settings on sparse disks of realistic sizes, and with different sector sizes.

The disks are loop devices on files in the guests' memory, so no test waits for a large full resync.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.lab.guest import poll_until
from tests.lab.lab import DEFAULT_GUEST, VmLab
from tests.lab.mirror_lab import MirrorLab
from tests.lab.pair import NODES, SOURCE, TARGET
from tests.lab.writes import MOUNT, TIMEOUT_S
from tests.support.logs import LOGS, tails

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

MIB, GIB, TIB = 1 << 20, 1 << 30, 1 << 40
DISK, FILE, ARRAY = "/dev/loop1", "/tmp/leg", "/dev/md/dir1"
SLOW = str(256 << 10)  # In bytes per second, so that a resync does not fill the guests' memory.


@pytest.fixture(scope="module")
def guests(built: None, request: pytest.FixtureRequest) -> Iterator[VmLab]:
    with VmLab(NODES, disk_mb=16, kind=DEFAULT_GUEST) as lab:
        request.node.stash[LOGS] = lambda: tails(lab.logs)
        lab.start()
        for guest in lab.guests.values():
            guest.shell(f"modprobe loop; truncate -s 16M {FILE}; losetup {DISK} {FILE}")
        yield lab


@pytest.fixture(scope="module")
def kits(guests: VmLab) -> MirrorLab:
    mirror = MirrorLab(guests, disk=DISK, resync_limit=int(SLOW))
    for node in NODES:
        mirror.start_driver(node)
    return mirror


@pytest.fixture
def blank(kits: MirrorLab) -> Iterator[MirrorLab]:
    """Provide kits without a mirror, and afterwards stop the mirror that the test has created."""
    yield kits
    for node in NODES:
        kits.lab.guests[node].run("umount", MOUNT, check=False)
        kits.call(node, "remove")
        kits.call(node, "withdraw")


def create(mirror: MirrorLab, size_bytes: int, sectors: tuple[int, int] = (512, 512), **options: str) -> None:
    """Replace both disks by blank ones, create the mirror and bring it in service."""
    for node, sector_bytes in zip(NODES, sectors, strict=True):
        mirror.lab.guests[node].shell(
            f"truncate -s 0 {FILE}; truncate -s {size_bytes} {FILE}; losetup --set-capacity {DISK}\n"
            f"losetup --sector-size {sector_bytes} {DISK}; blockdev --flushbufs {DISK}"
        )
    mirror.control(SOURCE, "create", **options)
    assert (job := mirror.wait_job(SOURCE))["state"] == "done", job
    mirror.call(TARGET, "stand_by")
    mirror.wait_serving(TARGET)
    mirror.promote(SOURCE, in_sync=(SOURCE,))


def complete_copy(mirror: MirrorLab) -> None:
    mirror.wait_leg(SOURCE, "copying")
    mirror.control(SOURCE, "throttle", bytes_per_s="0")
    mirror.wait_leg(SOURCE, "in-sync")
    mirror.wait_requested_set(SOURCE, NODES)


def details(mirror: MirrorLab) -> dict[str, Any]:
    found: dict[str, Any] = mirror.call(SOURCE, "details")
    return found


def assert_fine_bitmap(mirror: MirrorLab, chunk_bytes: int) -> None:
    poll_until(lambda: details(mirror)["bitmap"]["fine"], TIMEOUT_S, "the source reports a fine bitmap")
    bitmap = details(mirror)["bitmap"]
    assert (bitmap["chunk_bytes"], bitmap["preferred_chunk_bytes"]) == (chunk_bytes, chunk_bytes)


def assert_last_block_is_replicated(mirror: MirrorLab) -> None:
    source, target = (mirror.lab.guests[node] for node in NODES)
    last = details(mirror)["size_bytes"] - 4096
    offset = int(source.shell("cat /sys/block/md*/md/rd0/offset")) * 512
    write = f"dd of={ARRAY} bs=4k seek={last // 4096} conv=sync,fsync oflag=direct status=none"
    source.shell(f"echo the end | {write}")
    read = f"dd if={FILE} bs=8 skip={(offset + last) // 8} count=1 status=none"
    assert target.shell(read) == "the end\n"


@pytest.mark.parametrize(
    ("size_bytes", "chunk_bytes"),
    [(GIB, MIB // 8), (4 * GIB, MIB // 8), (100 * GIB, MIB // 8), (2 * TIB, MIB), (16 * TIB, 8 * MIB)],
    ids=["1 GiB", "4 GiB", "100 GiB", "2 TiB", "16 TiB"],
)
def test_default_mirror_is_created_and_replicates(
    blank: MirrorLab, size_bytes: int, chunk_bytes: int
) -> None:
    create(blank, size_bytes)
    blank.wait_leg(SOURCE, "copying")
    assert_fine_bitmap(blank, chunk_bytes)
    assert details(blank)["size_bytes"] > size_bytes * 0.99
    assert_last_block_is_replicated(blank)


def test_small_mirror_grows_to_16_tib_and_its_target_rejoins_by_the_bitmap(blank: MirrorLab) -> None:
    create(blank, 16 * MIB)
    complete_copy(blank)
    for guest in blank.lab.guests.values():
        guest.shell(f"truncate -s {16 * TIB} {FILE}; losetup --set-capacity {DISK}")
    blank.control(SOURCE, "throttle", bytes_per_s=str(4 * MIB))
    blank.control(SOURCE, "grow")

    def new_part_is_copied() -> bool:
        job = details(blank)["job"]
        assert job["state"] == "running", job
        return job["percent"] is not None

    poll_until(new_part_is_copied, TIMEOUT_S, "the new part is being copied")
    blank.control(SOURCE, "throttle", bytes_per_s=SLOW)
    assert details(blank)["size_bytes"] > 16 * TIB * 0.99
    assert_fine_bitmap(blank, 8 * MIB)
    assert_last_block_is_replicated(blank)

    blank.control(SOURCE, "pause", node=TARGET)
    blank.wait_leg(SOURCE, "paused")
    assert "is not in sync" in blank.wait_job(SOURCE)["text"]
    blank.control(SOURCE, "resume", node=TARGET)
    assert blank.wait_leg(SOURCE, "copying")["bytes_left"] > 16 * TIB * 0.99
    assert "starting a full resync" not in blank.drivers[SOURCE].output.rpartition("grow: failed")[2]


def test_target_with_another_sector_size_is_refused_before_the_first_copy(blank: MirrorLab) -> None:
    create(blank, 16 * MIB, sectors=(512, 4096))
    assert "4096-byte logical sectors" in blank.wait_leg(SOURCE, "refused")["why"]
    assert blank.lab.guests[TARGET].shell(f"tr -d '\\0' <{FILE} | wc -c") == "0\n"


def test_mirror_of_disks_with_4096_byte_sectors_mounts_after_a_switchover(blank: MirrorLab) -> None:
    source, target = (blank.lab.guests[node] for node in NODES)
    create(blank, 16 * MIB, sectors=(4096, 4096), mkfs="ext4")
    blank.wait_leg(SOURCE, "copying", "in-sync")
    blank.control(SOURCE, "throttle", bytes_per_s="0")
    blank.wait_requested_set(SOURCE, NODES)
    source.shell(f"mount {ARRAY} {MOUNT}; echo kept >{MOUNT}/kept; umount {MOUNT}")
    blank.call(SOURCE, "remove")
    blank.promote(TARGET, in_sync=NODES)
    assert target.shell(f"mount {ARRAY} {MOUNT}; cat {MOUNT}/kept") == "kept\n"
