"""Tests for creating, replacing and stopping a fine bitmap."""

import errno

import pytest

from recovery_kits.mirror.fine.table import PAGE
from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.geometry import FINE_END, KIB, MIB
from recovery_kits.mirror.md.leg import read_leg
from tests.kits.mirror.fine.fake_host import FINE_CHUNK_BYTES, HEADER_PAGE, LEGS, ONES, SIZE_BYTES
from tests.kits.mirror.legs import DiskLeg, Image
from tests.kits.mirror.virtual_loop import on_virtual_loop

HOT = frozenset({HEADER_PAGE, HEADER_PAGE + 1})


async def make_hot(md):
    for leg in LEGS:
        await md.wrappers.place(leg, HOT, await md.read_header())


@pytest.mark.parametrize(
    ("is_blank", "chunk_bytes", "is_fine"),
    [(True, None, True), (False, None, False), (True, 4 * MIB, False)],
    ids=["new", "existing leg", "configured chunk size"],
)
@on_virtual_loop
async def test_only_a_new_array_without_a_configured_chunk_size_gets_a_fine_bitmap(
    md, is_blank, chunk_bytes, is_fine
):
    if not is_blank:
        md.flush()
    await md.create(chunk_bytes=chunk_bytes)
    assert (await md.state()).is_fine is is_fine


@pytest.mark.parametrize(
    ("log_at", "data_offset_bytes", "chunk_bytes"),
    [
        (HEADER_PAGE * PAGE, MIB, FINE_CHUNK_BYTES),
        (FINE_END - PAGE, MIB, FINE_CHUNK_BYTES),
        (3 * PAGE, FINE_END - PAGE, FINE_CHUNK_BYTES),
        (3 * PAGE, MIB, 4 * KIB),
    ],
    ids=["bad block log at its start", "bad block log at its end", "data", "bitmap too large"],
)
@on_virtual_loop
async def test_fine_bitmap_is_refused_before_it_overwrites_anything(
    host, md, log_at, data_offset_bytes, chunk_bytes
):
    md.metadata.bitmap_space, md.data_offset_bytes = log_at - 2 * PAGE, data_offset_bytes
    await md.start(fine=False, wrapped=False)
    before = [host.read(leg, 0, MIB) for leg in LEGS]
    with pytest.raises(OSError, match="has no room for a fine bitmap"):
        await md.change_bitmap(chunk_bytes, fine=True)
    assert md.commands == []
    assert [host.read(leg, 0, MIB) for leg in LEGS] == before


@pytest.mark.parametrize("log_at", [(HEADER_PAGE - 1) * PAGE, FINE_END], ids=["before", "after"])
@on_virtual_loop
async def test_fine_bitmap_fits_next_to_the_bad_block_log(md, log_at):
    md.metadata.bitmap_space = log_at - 2 * PAGE
    await md.start(fine=False, wrapped=False)
    await md.change_bitmap(FINE_CHUNK_BYTES, fine=True)
    assert (await md.state()).bitmap_at_bytes == HEADER_PAGE * PAGE


@on_virtual_loop
async def test_new_bitmap_is_not_written_to_a_faulty_leg(host, md):
    await md.start()
    md.faulty, before = {"nbd0"}, host.read("nbd0", 0, MIB)
    await md.renew_bitmap()
    assert host.read("nbd0", 0, MIB) == before


@on_virtual_loop
async def test_renewed_bitmap_stays_fine_and_has_no_hot_page(host, md):
    await md.start()
    await make_hot(md)
    await md.renew_bitmap()
    state = await md.state()
    assert (state.is_fine, state.chunk_bytes) == (True, FINE_CHUNK_BYTES)
    assert not any(map(host.hot_pages, LEGS))


@pytest.mark.parametrize(("is_fine", "chunk_bytes"), [(True, 8 * KIB), (False, MIB)])
@on_virtual_loop
async def test_smallest_chunk_size_depends_on_the_kind_of_bitmap(md, is_fine, chunk_bytes):
    await md.start(fine=is_fine)
    assert await md.min_chunk_bytes(SIZE_BYTES) == chunk_bytes
    assert await md.min_chunk_bytes(SIZE_BYTES, fine=True) == 8 * KIB


@pytest.mark.parametrize(
    ("is_fine", "legs", "is_renewed"),
    [(True, 3, True), (True, 2, False), (True, 1, False), (False, 3, False)],
)
@on_virtual_loop
async def test_only_a_further_slot_costs_absent_legs_their_fine_bitmap(md, is_fine, legs, is_renewed):
    await md.start(fine=is_fine)
    cleared = md.metadata.cleared
    await md.set_raid_disks(legs)
    assert (md.metadata.cleared != cleared) is is_renewed


@on_virtual_loop
async def test_new_bitmap_is_retried_while_md_is_busy_but_not_after_another_error(md):
    await md.start()
    md.write_errors = [errno.EBUSY] * 3
    await md.renew_bitmap()
    assert (await md.state()).is_fine
    md.write_errors = [errno.EINVAL]
    with pytest.raises(OSError, match="Invalid argument"):
        await md.renew_bitmap()


@on_virtual_loop
async def test_ordinary_bitmap_has_no_header_for_a_hot_page(md):
    await md.start(fine=False)
    assert (await md.read_header()).content == b""


@on_virtual_loop
async def test_stop_writes_hot_pages_back_only_to_working_legs(host, md):
    await md.start()
    await make_hot(md)
    md.faulty = {"nbd0"}
    md.flush(dirty=[7, 40_000])
    await md.stop()
    local = await read_leg(Image(host.read("sdx", 0, MIB)))
    assert local.bitmap.dirty == Chunks([(7, 7), (40_000, 40_000)])
    assert host.read("nbd0", (HEADER_PAGE + 1) * PAGE) == ONES
    assert (await md.state(), host.devices, md.log) == (None, {}, [])


@on_virtual_loop
async def test_array_without_wrappers_stops_without_the_device_mapper(host, md):
    await md.start(fine=False, wrapped=False)
    host.ioctl_errno = errno.ENOENT
    await md.stop()
    assert (await md.state(), md.log) == (None, [])


@pytest.mark.parametrize(
    "image", [bytes(MIB), DiskLeg(device_flags=1, bitmap_state=2).image()], ids=["blank", "stale bitmap"]
)
@on_virtual_loop
async def test_returning_disk_without_a_bitmap_keeps_its_need_for_a_full_resync(md, image):
    await md.start()
    md.flush(number=0)
    members = md.wrappers.directory / "members"
    members.mkdir()
    (members / str(DiskLeg().device)).touch()
    returning = await read_leg(Image(image))
    assert md.without_hot_pages(await md.read_member("sdx"), returning) == returning
