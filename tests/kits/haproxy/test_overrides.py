"""Tests of persisting a load balancer's runtime overrides."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from agent.system.atomic_file import replace_file
from recovery_kits.haproxy.overrides import Override, OverrideStore


def test_concurrent_overrides_are_both_persisted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, both_write = tmp_path / "wishes.json", threading.Barrier(2)

    def write_together(path: Path, content: bytes) -> None:
        with suppress(threading.BrokenBarrierError):  # The barrier breaks if writes are serialized.
            both_write.wait(0.5)
        replace_file(path, content)

    monkeypatch.setattr("recovery_kits.haproxy.overrides.replace_file", write_together)
    wishes = OverrideStore(file, Override)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(wishes.store, ("shop", "images"), (Override(), Override())))
    assert set(wishes.active()) == set(OverrideStore(file, Override).active()) == {"shop", "images"}
