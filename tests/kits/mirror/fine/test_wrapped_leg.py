"""Tests for reading, growing and holding a leg that md reaches through a wrapper."""

import fcntl
import sys

import pytest

from agent.system.blocking import BlockingRunner
from recovery_kits.mirror.fine import mapper, table
from recovery_kits.mirror.fine.table import PAGE
from recovery_kits.mirror.md.geometry import MIB
from tests.kits.mirror.fine.fake_host import HEADER_PAGE, ONES, wrapper_name
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.support.waiting import on_loop, until

PAGE_NUMBER = HEADER_PAGE + 1
HOT, OFFSET = frozenset({PAGE_NUMBER}), PAGE_NUMBER * PAGE
WRAPPER = wrapper_name("sdx")
ONE_BIT, TWO_BITS = b"\x01".ljust(PAGE, b"\0"), b"\x03".ljust(PAGE, b"\0")


async def start_with_hot_page(md):
    await md.start()
    await md.wrappers.place("sdx", HOT, await md.read_header())


async def read(md, offset):
    return await md.wrappers.reader("/dev/sdx", BlockingRunner("the disk", timeout_s=30))(offset, PAGE)


@on_virtual_loop
async def test_wrappers_of_other_users_are_not_taken_for_legs(md):
    mapper.create("vg0-root")
    await md.start()
    assert md.wrappers.legs() == ["sdx", "nbd0"]


@on_virtual_loop
async def test_hot_page_is_read_from_ram_while_the_disk_has_all_ones(host, md):
    await start_with_hot_page(md)
    host.write_as_md("sdx", OFFSET, ONE_BIT)
    assert (await read(md, OFFSET), host.read("sdx", OFFSET)) == (ONE_BIT, ONES)


@on_virtual_loop
async def test_leg_without_a_wrapper_is_read_directly(host, md):
    await md.start(wrapped=False)
    host.write_as_md("sdx", OFFSET, ONE_BIT)
    assert await read(md, OFFSET) == ONE_BIT


@on_virtual_loop
async def test_superblock_is_read_without_waiting_for_a_suspended_wrapper(host, md):
    await start_with_hot_page(md)
    mapper.suspend(WRAPPER)
    assert (await read(md, PAGE), host.pauses) == (host.read("sdx", PAGE), 0)


@on_virtual_loop
async def test_read_misses_no_bit_if_its_page_returns_to_the_disk_meanwhile(host, md):
    def cool_and_set_bit(device):
        if device == "ram0":
            host.before_open = lambda _device: None
            with host.open_device("sdx") as leg:
                table.place(WRAPPER, leg, frozenset(), slot, header=header, reads=True)
            host.write_as_md("sdx", OFFSET, TWO_BITS)

    await start_with_hot_page(md)
    host.write_as_md("sdx", OFFSET, ONE_BIT)
    header, slot = await md.read_header(), table.read_placement(WRAPPER).slot
    host.before_open = cool_and_set_bit
    assert await read(md, OFFSET) == TWO_BITS


@on_virtual_loop
async def test_read_waits_for_a_table_change_instead_of_returning_its_ones(host, md):
    def finish_change():
        host.write("sdx", OFFSET, ONE_BIT)
        mapper.resume(WRAPPER)

    await md.start()
    mapper.suspend(WRAPPER)
    host.write("sdx", OFFSET, ONES)
    host.during_pause = finish_change
    assert await read(md, OFFSET) == ONE_BIT


@pytest.mark.parametrize(
    ("page", "refresh", "helper_runs"),
    [(HEADER_PAGE, True, 1), (HEADER_PAGE, False, 0), (PAGE_NUMBER, True, 0)],
)
@on_virtual_loop
async def test_unchanged_placement_suspends_the_leg_only_to_refresh_a_hot_header(
    host, md, page, refresh, helper_runs
):
    await md.start()
    header = await md.read_header()
    await md.wrappers.place("sdx", frozenset({page}), header)
    host.helper_runs = 0
    await md.wrappers.place("sdx", frozenset({page}), header, refresh=refresh)
    assert host.helper_runs == helper_runs


@pytest.mark.parametrize(
    ("hot", "leg_mib", "wrapper_mib"), [(frozenset(), 4, 4), (frozenset(), 2, 3), (HOT, 4, 3)]
)
@on_virtual_loop
async def test_wrapper_follows_its_leg_without_shrinking_or_dropping_hot_pages(
    host, md, hot, leg_mib, wrapper_mib
):
    await md.start()
    await md.wrappers.place("sdx", hot, await md.read_header())
    host.resize("sdx", leg_mib * MIB)
    await md.wrappers.follow_growth("sdx")
    placement = await md.wrappers.read_placement("sdx")
    assert (placement.hot, placement.size_bytes) == (hot, wrapper_mib * MIB)


@on_virtual_loop
async def test_helper_that_dies_is_reported_and_its_wrapper_is_resumed(host, md):
    def die():
        mapper.suspend(WRAPPER)
        sys.exit("")

    await md.start()
    host.before_helper = die
    with pytest.raises(OSError, match="the helper process was killed"):
        await md.wrappers.place("sdx", HOT, await md.read_header())
    assert not mapper.is_suspended(WRAPPER)


@on_virtual_loop
async def test_wrapper_is_neither_changed_nor_resumed_while_an_earlier_helper_runs(host, md):
    await md.start()
    header = await md.read_header()
    mapper.suspend(WRAPPER)
    with (md.wrappers.directory / "sdx.lock").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        await md.wrappers.resume_abandoned()
        with pytest.raises(OSError, match="still runs"):
            await md.wrappers.place("sdx", HOT, header)
        assert (mapper.is_suspended(WRAPPER), host.helper_runs) == (True, 0)
    await md.wrappers.resume_abandoned()
    assert not mapper.is_suspended(WRAPPER)


@on_loop
async def test_requests_are_held_exactly_during_the_block(md):
    await md.start()
    async with md.wrappers.held("sdx", 30):
        assert mapper.is_suspended(WRAPPER)
    await until(lambda: not md.wrappers._helpers.pending_count)
    assert not mapper.is_suspended(WRAPPER)


@on_loop
async def test_block_does_not_run_if_the_requests_cannot_be_held(host, md):
    await md.start()
    host.before_helper = lambda: sys.exit("out of memory")
    with pytest.raises(OSError, match="out of memory"):
        async with md.wrappers.held("sdx", 30):
            pytest.fail("the requests are not held")
