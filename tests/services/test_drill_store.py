"""Tests that every node can list all drill reports, and that the oldest reports are pruned."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import msgspec

from agent.comm.rpc import TEXT
from agent.services import drill_store
from agent.services.drill_store import DrillBook
from tests.support.members import both, text
from tests.support.waiting import on_loop

__all__ = ["text"]


def report(number: int) -> bytes:
    return msgspec.json.encode({"number": number})


@on_loop
async def test_listing_merges_reports_of_peers_and_names_failed_peers(tmp_path: Path, text: str) -> None:
    async with both(tmp_path, text) as (a, b):
        here, there = DrillBook(a.agent.context), DrillBook(b.agent.context)
        for number, book in enumerate((here, there)):
            await book.keep(book.place("leave"), "<svg/>", report(number))
        for book in (here, there):
            known = await book.all()
            assert sorted(known.reports) == [report(0), report(1)]
            assert known.silent == {}
        b.agent.colleagues.register(replace(drill_store.REPORTS, response=TEXT), garbage)
        known = await here.all()
        assert (known.reports, [*known.silent]) == ([report(0)], ["b"])
        assert known.silent["b"].startswith("its answer can't be read")


async def garbage(_request: None) -> str:
    return "garbage"


@on_loop
async def test_oldest_reports_are_pruned_beyond_limit(tmp_path: Path, text: str) -> None:
    async with both(tmp_path, text) as (a, _):
        book, folder = DrillBook(a.agent.context), a.agent.state_dir / drill_store.FOLDER
        for number in range(drill_store.MOST + 2):
            await book.keep(folder / f"{number:04}.svg", "<svg/>", report(number))
        left = sorted(each.name for each in folder.iterdir())
        assert len(left) == 2 * drill_store.MOST
        assert left[:2] == ["0002.json", "0002.svg"]
        assert (await book.all()).reports[0] == report(drill_store.MOST + 1)
