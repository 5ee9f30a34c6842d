"""Tests of persisting a load balancer's runtime overrides."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from agent.system.atomic_file import replace_file
from recovery_kits.haproxy.overrides import Wish, Wishes


def test_concurrent_overrides_are_both_persisted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, both_write = tmp_path / "wishes.json", threading.Barrier(2)

    def write_together(path: Path, content: bytes) -> None:
        with suppress(threading.BrokenBarrierError):  # The barrier breaks if writes are serialized.
            both_write.wait(0.5)
        replace_file(path, content)

    monkeypatch.setattr("recovery_kits.haproxy.overrides.replace_file", write_together)
    wishes = Wishes(file, Wish)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(wishes.keep, ("shop", "images"), (Wish(), Wish())))
    assert set(wishes.all()) == set(Wishes(file, Wish).all()) == {"shop", "images"}
