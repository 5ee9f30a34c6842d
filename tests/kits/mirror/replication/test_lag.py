"""Tests for `LegController` in async mode, in which a replica may lag behind the source."""

from __future__ import annotations

from dataclasses import replace

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.relay.backlog import LagReport
from recovery_kits.mirror.replication.leg_policy import Usable
from tests.kits.mirror.keeper_world import PLACE, STEP_MS, FakeSession, FakeUnsent, World, healthy
from tests.kits.mirror.legs import DiskLeg
from tests.kits.mirror.voters import telling
from tests.support.waiting import on_loop

ON_RECORD = Chunks(((3, 4),))


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    """Return a harness whose leg is connected through an async relay that has recorded unsent chunks."""
    monkeypatch.setattr(FakeSession, "description", "async ")
    return World(monkeypatch, replace(PLACE, mode="async"), FakeUnsent({"db-02": ON_RECORD}))


@on_loop
async def test_resync_includes_unsent_chunks_after_relay_dies(world: World) -> None:
    world.image = DiskLeg(dirty=(9,)).image()
    async with healthy(world):
        world.dead = True
        await world.live(10)
        assert world.done[:3] == ["fail nbd0", "disconnect", "remove nbd0"]
        await world.live(10)
        assert world.done[3:] == ["connect", "re-add nbd0"]
        assert world.chunks is not None
        assert Chunks(((3, 4), (9, 9))) - world.chunks == Chunks()
        assert world.unsent.notes == ["everything", "known"]


@on_loop
async def test_replica_with_unknown_unsent_writes_gets_full_resync(world: World) -> None:
    world.image = DiskLeg().image()
    world.unsent.nodes["db-02"] = None
    async with healthy(world):
        world.dead = True
        await world.live(20)
        assert world.done[3:] == ["connect", "add nbd0"]


@on_loop
async def test_resynced_replica_joins_in_sync_set_after_resync_writes_are_sent(world: World) -> None:
    world.leg = {"slot": 1, "in_sync": False}
    async with telling(world.copies):
        await world.live(4)
        world.leg = {"slot": 1}
        world.unsent.told = LagReport(at_ms=world.now + STEP_MS, lag_bytes=4_096, lag_ms=STEP_MS * 2)
        await world.live(4)
        assert world.copies.counted("db-02") is Usable.NO
        world.unsent.told = LagReport(at_ms=world.now, lag_bytes=4_096, lag_ms=STEP_MS)
        await world.live(3)
        assert world.copies.counted("db-02") is Usable.YES
        assert world.keeper.details()["lag_bytes"] == 4_096


@on_loop
async def test_replica_resynced_while_agent_was_down_also_waits_for_relay(world: World) -> None:
    world.unsent.told = LagReport(at_ms=world.now, lag_bytes=4_096, lag_ms=STEP_MS)
    async with telling(world.copies):
        await world.live(5)
        assert world.copies.counted("db-02") is Usable.NO
        world.unsent.told = LagReport(at_ms=world.now, lag_bytes=0, lag_ms=0)
        await world.live(3)
        assert world.copies.counted("db-02") is Usable.YES


@on_loop
async def test_lagging_replica_stays_in_sync_set_when_agent_starts(world: World) -> None:
    world.unsent.told = LagReport(at_ms=world.now, lag_bytes=4_096, lag_ms=STEP_MS)
    async with telling(world.copies):
        await world.voters.agree({"db-01", "db-02"})
        await world.live(5)
    assert {"db-01"} not in world.voters.asked


@on_loop
async def test_async_relay_is_replaced_after_mode_changes_to_sync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(monkeypatch, unsent=FakeUnsent({"db-02": ON_RECORD}))
    world.image = DiskLeg().image()
    world.keeper.find()
    async with telling(world.copies):
        await world.live(10)
        assert world.done == ["fail nbd0", "disconnect", "remove nbd0", "connect", "re-add nbd0"]
        assert world.chunks is not None
        assert ON_RECORD - world.chunks == Chunks()
        assert world.unsent.notes == ["settled"]
