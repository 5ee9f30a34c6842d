"""Tests that every node can list all drill reports, and that the oldest reports are pruned."""

from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from agent.comm.rpc import TEXT
from agent.services.drills import store as drill_store
from agent.services.drills.store import DrillStore
from tests.support.in_process_pair import running_pair, text
from tests.support.waiting import on_loop

pytestmark = pytest.mark.slow

__all__ = ["text"]


def report(number: int) -> bytes:
    return msgspec.json.encode({"number": number})


@on_loop
async def test_listing_merges_reports_of_peers_and_names_failed_peers(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        here, there = DrillStore(a.agent.context), DrillStore(b.agent.context)
        for number, book in enumerate((here, there)):
            await book.save(book.new_svg_path("leave"), "<svg/>", report(number))
        for book in (here, there):
            known = await book.collect()
            assert sorted(known.reports) == [report(0), report(1)]
            assert known.errors == {}
        b.agent.rpc.register(replace(drill_store.REPORTS, response=TEXT), garbage)
        known = await here.collect()
        assert (known.reports, [*known.errors]) == ([report(0)], ["b"])
        assert known.errors["b"].startswith("cannot decode the node's reply")


async def garbage(_request: None) -> str:
    return "garbage"


@on_loop
async def test_oldest_reports_are_pruned_beyond_limit(tmp_path: Path, text: str) -> None:
    async with running_pair(tmp_path, text) as (a, _):
        book, folder = DrillStore(a.agent.context), a.agent.state_dir / drill_store.FOLDER
        for number in range(drill_store.MAX_STORED + 2):
            await book.save(folder / f"{number:04}.svg", "<svg/>", report(number))
        left = sorted(each.name for each in folder.iterdir())
        assert len(left) == 2 * drill_store.MAX_STORED
        assert left[:2] == ["0002.json", "0002.svg"]
        assert (await book.collect()).reports[0] == report(drill_store.MAX_STORED + 1)
