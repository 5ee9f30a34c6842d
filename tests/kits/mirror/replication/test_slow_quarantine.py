"""Tests for the return of a leg that was dropped as too slow."""

from dataclasses import replace

import pytest

from agent.core.ids import later
from tests.kits.mirror.controller_harness import SPEC, STEP_MS, FakeSession, World, healthy
from tests.kits.mirror.legs import DiskLeg
from tests.kits.mirror.replication.test_leg_controller import complete_requests
from tests.support.waiting import on_loop

pytestmark = pytest.mark.slow


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    world = World(monkeypatch, replace(SPEC, drops_slow=True))
    world.image = DiskLeg().image()
    return world


async def state_after(world: World, seconds: int) -> str:
    await world.run_steps(seconds * 1_000 // STEP_MS)
    return str(world.controller.details()["state"])


@on_loop
async def test_slow_leg_returns_as_soon_as_a_probe_is_fast(world: World) -> None:
    async def slow_rewrite(*_: object) -> None:
        world.now = later(world.now, 800)

    async with healthy(world):
        await complete_requests(world, 800, 10_000)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(FakeSession, "rewrite", slow_rewrite)
            assert await state_after(world, 100) == "slow"
        assert await state_after(world, 15) == "copying"


@pytest.mark.parametrize(("healthy_s", "state"), [(10, "slow"), (310, "copying")])
@on_loop
async def test_leg_waits_five_minutes_only_after_a_relapse(world: World, healthy_s: int, state: str) -> None:
    async with healthy(world):
        await complete_requests(world, 800, 10_000)
        assert await state_after(world, 40) == "copying"
        world.leg = {"slot": 1}
        assert await state_after(world, healthy_s) == "in-sync"
        await complete_requests(world, 800, 10_000)
        assert await state_after(world, 60) == state
        assert await state_after(world, 250) == "copying"
