"""Tests for the preconditions and results of `kage mirror rebuild-bitmap`."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from recovery_kits.contract import KitError
from recovery_kits.mirror.bitmap_rebuild import BitmapRebuild
from recovery_kits.mirror.md.geometry import KIB, MIB
from recovery_kits.mirror.md.sysfs import ArrayState
from tests.kits.mirror.kit_harness import RUNNING


class FakeMirror:
    """A fake that acts as both the md array and the source role of a mirror with 64 KiB bitmap chunks."""

    def __init__(self, *, wanted_bytes: int = 4 * MIB, in_sync: bool = True, action: str = "idle") -> None:
        self.controllers = {"db-02": SimpleNamespace(node="db-02", in_sync=in_sync)}
        self.bitmap_lock = asyncio.Lock()
        self.equalizer = SimpleNamespace(paused=nullcontext)
        self.bitmap_at_bytes = 8 * KIB
        self.renewals: list[int] = []
        self._wanted_bytes, self._action = wanted_bytes, action

    def rebuild(self, *, fine: bool | None = None) -> str:
        return asyncio.run(BitmapRebuild("m", self, self, fine=fine).run(print))  # type: ignore[arg-type]

    def preferred_chunk_bytes(self, _size_bytes: int, *, fine: bool) -> int:
        return self._wanted_bytes

    async def state(self) -> ArrayState:
        return replace(
            RUNNING, chunk_bytes=64 * KIB, sync_action=self._action, bitmap_at_bytes=self.bitmap_at_bytes
        )

    async def min_chunk_bytes(self, _size_bytes: int, *, fine: bool) -> int:
        return 32 * KIB

    async def change_bitmap(self, chunk_bytes: int, *, fine: bool) -> None:
        assert self.bitmap_lock.locked()
        self.renewals.append(chunk_bytes)
        self.bitmap_at_bytes = 768 * KIB if fine else 8 * KIB


def test_rebuild_replaces_bitmap_using_preferred_chunk_size() -> None:
    mirror = FakeMirror()
    assert mirror.rebuild() == "rebuilt the bitmap with chunks of 4096 KiB (previously 64 KiB)"
    assert mirror.renewals == [4 * MIB]


def test_rebuild_keeps_bitmap_that_has_preferred_chunk_size() -> None:
    mirror = FakeMirror(wanted_bytes=64 * KIB)
    assert "nothing was changed" in mirror.rebuild()
    assert mirror.renewals == []


def test_conversion_replaces_bitmap_of_same_chunk_size_and_names_the_switchover() -> None:
    mirror = FakeMirror(wanted_bytes=64 * KIB)
    assert "until the next switchover" in mirror.rebuild(fine=True)
    assert "nothing was changed" in mirror.rebuild()
    assert "until" not in mirror.rebuild(fine=False)
    assert mirror.renewals == [64 * KIB] * 2


@pytest.mark.parametrize(
    ("mirror", "reason"),
    [
        (FakeMirror(in_sync=False), "the replica on db-02 is not in sync"),
        (FakeMirror(action="check"), r"md is busy \(check\)"),
        (FakeMirror(wanted_bytes=16 * KIB), "set bitmap_chunk_kib to at least 32"),
    ],
)
def test_refused_rebuild_keeps_the_bitmap(mirror: FakeMirror, reason: str) -> None:
    with pytest.raises(KitError, match=reason):
        mirror.rebuild()
    assert mirror.renewals == []
