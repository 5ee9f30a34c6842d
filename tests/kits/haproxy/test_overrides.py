"""What a balancer was asked for at run time, and keeps on disk."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from agent.system.atomic_file import replace_file
from recovery_kits.haproxy.overrides import Wish, Wishes


def test_a_wish_that_comes_while_another_is_written_is_kept_with_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, both_write = tmp_path / "wishes.json", threading.Barrier(2)

    def write_together(path: Path, content: bytes) -> None:
        with suppress(threading.BrokenBarrierError):  # they take turns
            both_write.wait(0.5)
        replace_file(path, content)

    monkeypatch.setattr("recovery_kits.haproxy.overrides.replace_file", write_together)
    wishes = Wishes(file, Wish)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(wishes.keep, ("shop", "images"), (Wish(), Wish())))
    assert set(wishes.all()) == set(Wishes(file, Wish).all()) == {"shop", "images"}
