"""Tests for the estimate of the resync that a crash of the source would cause."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

from recovery_kits.mirror.md.sysfs import Traffic
from recovery_kits.mirror.replication import crash_cost
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.kit_harness import RUNNING
from tests.kits.mirror.legs import DiskLeg, Image
from tests.support.waiting import on_loop, until


@on_loop
async def test_estimate_follows_the_disk_but_does_not_read_an_idle_one(monkeypatch):
    reader = Mock(return_value=Image(DiskLeg(dirty=[]).image()))
    monkeypatch.setattr(crash_cost, "DeviceReader", reader)
    monkeypatch.setattr(crash_cost, "_POLL_INTERVAL_S", 0.001)
    array = Mock(disk="/dev/sdx", traffic=AsyncMock(return_value=Traffic(7, 0)))
    cost = crash_cost.CrashCost(SPEC, array)
    task = asyncio.create_task(cost.run(lambda: RUNNING))
    await until(lambda: array.traffic.await_count > 3)
    assert (cost.resync_bytes, reader.call_count) == (0, 1)
    reader.return_value = Image(DiskLeg(dirty=[3, 9]).image())
    array.traffic.return_value = Traffic(9, 0)
    await until(lambda: cost.resync_bytes == 2 << 16)
    reader.side_effect = TimeoutError
    await until(lambda: cost.resync_bytes is None)
    task.cancel()


@on_loop
async def test_crash_in_async_mode_costs_a_full_resync():
    cost = crash_cost.CrashCost(replace(SPEC, mode="async"), Mock())
    assert await cost._measure(RUNNING) == RUNNING.size_bytes
