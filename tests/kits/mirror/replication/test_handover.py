"""Tests for replacing the working connection of an in-sync leg."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.relay.backlog import LagReport
from recovery_kits.mirror.replication.handover import ReturnSchedule
from tests.kits.mirror.controller_harness import SPEC, FakeUnsent, healthy
from tests.kits.mirror.handover_harness import DETACHED, HandoverWorld
from tests.kits.mirror.legs import FAULTY, DiskLeg
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.kits.mirror.voters import reporting_to_voters

REPLACED = ["hold nbd0", "open", "replace"]
UNSENT = Chunks(((3, 4),))


@pytest.fixture
def world(monkeypatch):
    world = HandoverWorld(monkeypatch)
    world.is_wrapped = True
    return world


@pytest.fixture
def relayed(monkeypatch):
    """Return an async mirror whose relay has delivered everything."""
    world = HandoverWorld(monkeypatch, replace(SPEC, mode="async"), FakeUnsent({"db-02": Chunks()}))
    world.is_wrapped = True
    return world


@pytest.mark.parametrize(
    ("situation", "actions"),
    [
        ("healthy", REPLACED),
        ("no wrappers", DETACHED),
        ("relay of the previous mode", DETACHED),
        ("another leg is missing", DETACHED),
    ],
)
@on_virtual_loop
async def test_leg_stays_in_sync_for_a_new_connection_if_its_writes_can_be_held(world, situation, actions):
    world.is_wrapped = situation != "no wrappers"
    world.unsent.nodes = {"db-02": Chunks()} if situation == "relay of the previous mode" else {}
    world.md = {"degraded": int(situation == "another leg is missing")}
    async with healthy(world):
        world.controller.request_new_connection()
        await world.run_steps(2)
        assert (world.actions, world.may_take_over) == (actions, actions != DETACHED)
        assert not world.controller.needs_new_connection


@pytest.mark.parametrize("obstacle", ["missing leg", "check", "stalled leg", "stalled peer"])
@on_virtual_loop
async def test_requested_connection_waits_for_a_complete_idle_and_responsive_array(world, obstacle):
    async with healthy(world):
        world.waiting = 3 * (obstacle == "stalled leg")
        await world.run_steps(1)
        world.controller.request_new_connection()
        world.md = {"missing leg": {"degraded": 1}, "check": {"sync_action": "check"}}.get(obstacle, {})
        world.are_others_responsive = obstacle != "stalled peer"
        await world.run_steps(3)
        assert world.actions == []
        world.md, world.waiting, world.answered, world.are_others_responsive = {}, 0, 3, True
        await world.run_steps(1)
        assert world.actions == REPLACED


@on_virtual_loop
async def test_leg_whose_resync_is_still_in_the_relay_does_not_probe_its_comm_path(relayed):
    relayed.address = "10.0.7.4"
    relayed.unsent.lag_report = LagReport(at_ms=relayed.now, lag_bytes=4_096, lag_ms=200)
    async with reporting_to_voters(relayed.in_sync_set):
        await relayed.run_steps(5)
        assert (relayed.controller.details()["state"], relayed.probes) == ("copying", 0)


@on_virtual_loop
async def test_failing_handover_is_retried_with_backoff_and_then_replaced_by_a_reattach(world):
    async with healthy(world):
        world.image = None
        world.controller.request_new_connection()
        await world.run_steps(1)
        assert not await world.controller.step()
        assert (world.actions.count("hold nbd0"), world.may_take_over) == (1, True)
        await world.run_steps(25)
        assert (world.actions.count("hold nbd0"), world.actions[-3:]) == (4, DETACHED)


@on_virtual_loop
async def test_failed_handover_is_not_reported_as_a_change(world):
    async with healthy(world):
        world.image = None
        world.controller.request_new_connection()
        assert not await world.controller.step()
        assert "Connection refused" in world.controller.details()["why"]


@on_virtual_loop
async def test_new_connection_to_a_diverged_disk_is_not_given_to_the_kernel(world):
    async with healthy(world):
        world.image = DiskLeg(roles=[FAULTY, 1]).image()
        world.controller.request_new_connection()
        await world.run_steps(3)
        assert (world.actions, world.may_take_over) == (["hold nbd0", "open", *DETACHED], False)


@on_virtual_loop
async def test_planned_end_of_the_old_connection_is_not_treated_as_a_lost_relay(relayed):
    async def wait_until_dead():
        relayed.dead = True
        relayed.controller.update(relayed.state())  # The source polls in another task.
        relayed.dead = False

    relayed.wait_until_dead = wait_until_dead
    async with healthy(relayed):
        relayed.controller.request_new_connection()
        await relayed.run_steps(15)
        assert (relayed.actions, relayed.may_take_over) == (REPLACED, True)


@pytest.mark.parametrize(("lag_ms", "actions"), [(500, REPLACED), (600, [])])
@on_virtual_loop
async def test_writes_are_not_held_for_a_target_that_lags_far_behind(relayed, lag_ms, actions):
    async with healthy(relayed):
        relayed.unsent.lag_report = LagReport(at_ms=1 << 40, lag_bytes=4_096, lag_ms=lag_ms)
        relayed.controller.request_new_connection()
        await relayed.run_steps(1)
        assert relayed.actions == actions
        assert relayed.controller.has_long_backlog == (not actions)


@pytest.mark.parametrize("pending", ["request", "backlog"])
@on_virtual_loop
async def test_old_connection_is_kept_until_its_relay_has_delivered_everything(relayed, pending):
    async with healthy(relayed):
        relayed.waiting = int(pending == "request")
        relayed.unsent.nodes["db-02"] = UNSENT if pending == "backlog" else Chunks()
        relayed.controller.request_new_connection()
        step = asyncio.create_task(relayed.controller.step())
        await asyncio.sleep(1)
        assert relayed.actions == ["hold nbd0"]
        relayed.waiting, relayed.unsent.nodes["db-02"] = 0, Chunks()
        assert await step
        assert relayed.actions == REPLACED


@on_virtual_loop
async def test_write_that_the_old_relay_loses_after_the_hold_has_expired_is_resynced(relayed):
    async def wait_until_dead():
        relayed.dead, relayed.unsent.nodes["db-02"] = True, UNSENT

    relayed.wait_until_dead = wait_until_dead
    async with healthy(relayed):
        relayed.controller.request_new_connection()
        await relayed.run_steps(6)
        assert relayed.actions == ["hold nbd0", "open", *DETACHED, "connect", "re-add nbd0"]
        assert UNSENT - relayed.chunks == Chunks()


@on_virtual_loop
async def test_leg_returns_to_its_comm_path_without_leaving_the_in_sync_set(world):
    world.address = "10.0.7.4"
    async with healthy(world):
        await world.run_steps(105)
        assert (world.actions, world.address, world.may_take_over) == (REPLACED, "10.0.6.4", True)


@pytest.mark.parametrize(
    ("address", "down_at_s", "due_at_s"),
    [
        ("10.0.6.4", (), []),
        ("10.0.7.4", (), [20, 100, 720, 4_340]),
        ("10.0.7.4", (20,), [50, 130, 750, 4_370]),
    ],
    ids=["on its comm path", "on another path", "flapping path"],
)
@on_virtual_loop
async def test_return_needs_three_good_probes_and_becomes_rarer(address, down_at_s, due_at_s):
    link = SimpleNamespace(address=address, preferred_address="10.0.6.4")
    link.is_reachable = AsyncMock()
    schedule, found = ReturnSchedule(), []
    for now_s in range(0, 4_400, 5):
        link.is_reachable.return_value = now_s not in down_at_s
        if await schedule.is_due(link, 1_000 * now_s, timeout_s=1):
            found.append(now_s)
    assert found == due_at_s
    assert link.is_reachable.called == (address != link.preferred_address)
