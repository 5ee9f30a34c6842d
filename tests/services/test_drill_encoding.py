"""Tests that drill reports for a peer are compressed outside the event loop."""

import threading
import zlib
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.comm import rpc
from agent.services.drills.store import REPORTS, DrillStore
from tests.support.services import Unavailable, make_context, reraise
from tests.support.waiting import on_loop


@on_loop
async def test_reports_are_compressed_in_disk_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = list[threading.Thread]()

    def compress(data: bytes, level: int) -> bytes:
        threads.append(threading.current_thread())
        return zlib.compress(data, level)

    monkeypatch.setattr(rpc, "zlib", SimpleNamespace(compress=compress, decompressobj=zlib.decompressobj))
    endpoint = rpc.PeerRpc(Unavailable(), reraise)
    store = DrillStore(make_context("a", state_dir=tmp_path, rpc=endpoint))
    await store.save(store.new_svg_path("leave"), "<svg/>", b'{"number":1}')
    reply = await endpoint._handlers[REPORTS.topic].handle(b"")
    assert [bytes(report) for report in REPORTS.response.decode(reply)] == [b'{"number":1}']
    (thread,) = threads
    assert thread is not threading.current_thread()
