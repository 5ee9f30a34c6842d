"""Tests for the background task that moves busy bitmap pages to RAM."""

import asyncio
import fcntl
import sys
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from recovery_kits.mirror.fine import tender
from recovery_kits.mirror.fine.table import PAGE
from recovery_kits.mirror.md.geometry import MIB
from recovery_kits.mirror.md.leg import read_leg
from tests.kits.mirror.fine.fake_host import HEADER_PAGE, LEGS, ONES
from tests.kits.mirror.legs import Image
from tests.kits.mirror.virtual_loop import on_virtual_loop

BUSY_PAGE = HEADER_PAGE + 2


@pytest.fixture(autouse=True)
def _loop_clock(monkeypatch):
    monkeypatch.setattr(tender, "time", SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time()))


@asynccontextmanager
async def tending(md):
    """Run a `PageTender`, which polls once per second, and start the block after its second poll."""
    page_tender = tender.PageTender(md, None, md.log.append)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(page_tender.run(md._read))
        await asyncio.sleep(2.5)
        yield page_tender
        task.cancel()


@on_virtual_loop
async def test_only_the_busy_page_moves_to_ram_on_every_leg(host, md):
    await md.start()
    host.writes = {BUSY_PAGE: 100, BUSY_PAGE + 1: 1}
    async with tending(md) as page_tender:
        assert [host.hot_pages(leg) for leg in LEGS] == [{BUSY_PAGE}] * 2
        assert [host.read(leg, BUSY_PAGE * PAGE) for leg in LEGS] == [ONES] * 2
        assert (page_tender.hot_bytes, md.log) == (4_096 * MIB, [])


@pytest.mark.parametrize("is_running", [True, False])
@on_virtual_loop
async def test_array_that_is_stopped_or_has_no_wrappers_raises_no_problem(host, md, is_running):
    await md.start(wrapped=False)
    md.is_running = is_running
    async with tending(md) as page_tender:
        assert (page_tender.problem, md.log) == ("", [])


@on_virtual_loop
async def test_pages_of_a_replaced_bitmap_do_not_become_hot_again(host, md):
    await md.start()
    host.writes = {BUSY_PAGE: 100}
    async with tending(md) as page_tender:
        await md.change_bitmap(64 * MIB, fine=False)
        await asyncio.sleep(2)
        assert (host.hot_pages("sdx"), page_tender.hot_bytes) == (set(), 0)


@on_virtual_loop
async def test_disks_get_a_new_copy_of_a_hot_header_once_for_each_change(host, md):
    await md.start()
    host.writes = {HEADER_PAGE: 100}
    async with tending(md):
        host.helper_runs = 0
        md.flush(events=50, bitmap_events=50, cleared=50)
        await asyncio.sleep(3)
        for leg in LEGS:
            assert (await read_leg(Image(host.read(leg, 0, MIB)))).bitmap.header.events_cleared == 50
        assert host.helper_runs == len(LEGS)


@on_virtual_loop
async def test_leg_whose_requests_are_held_raises_no_problem_while_its_pages_stay(host, md):
    await md.start()
    host.writes = {BUSY_PAGE: 100}
    async with tending(md):
        with (md.wrappers.directory / "nbd0.lock").open("wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            await asyncio.sleep(7)
        assert md.log == []


@pytest.mark.parametrize("event", ["none", "leg fails", "array stops"])
@on_virtual_loop
async def test_failed_change_is_reported_unless_a_leg_has_left(host, md, event):
    def fail():
        md.faulty, md.is_running = {"nbd0"} if event == "leg fails" else set(), event != "array stops"
        sys.exit("I/O error")

    await md.start()
    host.writes, host.before_helper = {BUSY_PAGE: 100}, fail
    async with tending(md) as page_tender:
        assert ("I/O error" in page_tender.problem) == (event == "none")
        assert page_tender.hot_bytes == 0
