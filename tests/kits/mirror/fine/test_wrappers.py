"""Tests the agent's side of a table change."""

import os
from types import SimpleNamespace
from uuid import uuid4

from recovery_kits.mirror.fine import mapper, table, wrappers
from recovery_kits.mirror.fine.table import SLOT_BYTES, Header, Placement, Slot
from tests.support.waiting import on_loop


@on_loop
async def test_change_starts_from_the_table_that_a_killed_helper_has_loaded(tmp_path, monkeypatch):
    slot, requests = Slot(os.makedev(1, 0), SLOT_BYTES), []
    tables = [Placement(frozenset({250}), slot, 1 << 30), Placement(frozenset({251}), slot, 1 << 30)]
    monkeypatch.setattr(table, "read_placement", lambda _name: tables[0])
    monkeypatch.setattr(mapper, "is_suspended", lambda _name: len(tables) > 1)
    monkeypatch.setattr(mapper, "resume", lambda _name: tables.pop(0))
    monkeypatch.setattr(
        wrappers, "_run_helper", lambda *call: requests.append((tables[0].hot, call[2]["hot"]))
    )
    spec = SimpleNamespace(uuid=uuid4(), runtime=tmp_path, tag="data", mode="sync")

    await wrappers.Wrappers(spec, run=None).place("vdb", frozenset(), Header(250, b""))

    assert requests == [({251}, [])]
