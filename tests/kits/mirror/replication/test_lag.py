"""Tests for `LegController` in async mode, in which a replica may lag behind the source."""

import asyncio
from dataclasses import replace

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.relay.backlog import LagReport
from recovery_kits.mirror.replication.leg_policy import AgreedStatus
from tests.kits.mirror.controller_harness import SPEC, STEP_MS, FakeSession, FakeUnsent, World, healthy
from tests.kits.mirror.legs import DiskLeg
from tests.kits.mirror.voters import reporting_to_voters
from tests.support.waiting import on_loop

UNSENT_CHUNKS = Chunks(((3, 4),))


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    """Return a harness whose leg is connected through an async relay that has recorded unsent chunks."""
    monkeypatch.setattr(FakeSession, "description", "async ")
    return World(monkeypatch, replace(SPEC, mode="async"), FakeUnsent({"db-02": UNSENT_CHUNKS}))


@on_loop
async def test_resync_includes_unsent_chunks_after_relay_dies(world: World) -> None:
    world.image = DiskLeg(dirty=(9,)).image()
    async with healthy(world):
        world.dead = True
        await world.run_steps(10)
        assert world.actions[:3] == ["fail nbd0", "disconnect", "remove nbd0"]
        await world.run_steps(10)
        assert world.actions[3:] == ["connect", "re-add nbd0"]
        assert world.chunks is not None
        assert Chunks(((3, 4), (9, 9))) - world.chunks == Chunks()
        assert world.unsent.updates == ["everything", "known"]


@pytest.mark.parametrize(("unsent", "then"), [({}, "re-add nbd0"), ({"db-02": UNSENT_CHUNKS}, "add nbd0")])
@on_loop
async def test_interrupted_attachment_costs_full_resync_only_if_relay_had_lost_writes(
    world: World, monkeypatch: pytest.MonkeyPatch, unsent: dict[str, Chunks | None], then: str
) -> None:
    async def time_out(*_: object) -> None:
        raise asyncio.CancelledError

    world.image, world.leg, world.index, world.unsent.nodes = DiskLeg().image(), None, None, dict(unsent)
    async with reporting_to_voters(world.in_sync_set):
        with monkeypatch.context() as patch:
            patch.setattr(world, "re_add", time_out)
            with pytest.raises(asyncio.CancelledError):
                await world.run_steps(10)
        world.index = None
        await world.run_steps(10)
        assert world.actions == ["connect", "disconnect", "connect", then]


@on_loop
async def test_replica_with_unknown_unsent_writes_gets_full_resync(world: World) -> None:
    world.image = DiskLeg().image()
    world.unsent.nodes["db-02"] = None
    async with healthy(world):
        world.dead = True
        await world.run_steps(20)
        assert world.actions[3:] == ["connect", "add nbd0"]


@on_loop
async def test_resynced_replica_joins_in_sync_set_after_resync_writes_are_sent(world: World) -> None:
    world.leg = {"slot": 1, "in_sync": False}
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(4)
        world.leg = {"slot": 1}
        world.unsent.lag_report = LagReport(at_ms=world.now + STEP_MS, lag_bytes=4_096, lag_ms=STEP_MS * 2)
        await world.run_steps(4)
        assert world.in_sync_set.agreed_status("db-02") is AgreedStatus.NO
        world.unsent.lag_report = LagReport(at_ms=world.now, lag_bytes=4_096, lag_ms=STEP_MS)
        await world.run_steps(3)
        assert world.in_sync_set.agreed_status("db-02") is AgreedStatus.YES
        assert world.controller.details()["lag_bytes"] == 4_096


@on_loop
async def test_replica_resynced_while_agent_was_down_also_waits_for_relay(world: World) -> None:
    world.unsent.lag_report = LagReport(at_ms=world.now, lag_bytes=4_096, lag_ms=STEP_MS)
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(5)
        assert world.in_sync_set.agreed_status("db-02") is AgreedStatus.NO
        world.unsent.lag_report = LagReport(at_ms=world.now, lag_bytes=0, lag_ms=0)
        await world.run_steps(3)
        assert world.in_sync_set.agreed_status("db-02") is AgreedStatus.YES


@on_loop
async def test_lagging_replica_stays_in_sync_set_when_agent_starts(world: World) -> None:
    world.unsent.lag_report = LagReport(at_ms=world.now, lag_bytes=4_096, lag_ms=STEP_MS)
    async with reporting_to_voters(world.in_sync_set):
        await world.voters.agree({"db-01", "db-02"})
        await world.run_steps(5)
    assert {"db-01"} not in world.voters.requested


@on_loop
async def test_async_relay_is_replaced_after_mode_changes_to_sync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(monkeypatch, unsent=FakeUnsent({"db-02": UNSENT_CHUNKS}))
    world.image = DiskLeg().image()
    world.controller.adopt_device()
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(10)
        assert world.actions == ["fail nbd0", "disconnect", "remove nbd0", "connect", "re-add nbd0"]
        assert world.chunks is not None
        assert UNSENT_CHUNKS - world.chunks == Chunks()
        assert world.unsent.updates == ["settled"]


@on_loop
async def test_relay_that_stops_reporting_is_replaced_without_visible_requests(world: World) -> None:
    async with healthy(world):
        for _ in range(50):
            world.unsent.lag_report = LagReport(at_ms=world.now, lag_bytes=0, lag_ms=0)
            await world.run_steps(2)
        assert world.actions == []
        await world.run_steps(30)
        assert world.actions == ["fail nbd0", "disconnect", "remove nbd0"]


@on_loop
async def test_unwritable_async_target_is_not_attached_and_needs_no_full_resync(world: World) -> None:
    world.leg, world.index, world.image, world.disk_full = None, None, DiskLeg().image(), True
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(100)
    assert (world.actions, world.unsent.updates) == ([], [])
