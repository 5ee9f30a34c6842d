"""Tests of when the source writes a generation, and of what it then reports to the voters."""

import asyncio
from types import SimpleNamespace

import pytest

from recovery_kits.mirror.md.generation import MARK_AT
from recovery_kits.mirror.md.leg import Leg
from recovery_kits.mirror.md.recognition import describe_restored_target
from recovery_kits.mirror.md.superblock import parse_superblock
from recovery_kits.mirror.md.sysfs import Traffic
from recovery_kits.mirror.replication import generations
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.legs import DEVICES, DiskLeg
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.support.waiting import on_loop, until

LOCAL, REMOTE = "/dev/sdx", "/dev/nbd0"


class World:
    """A `GenerationWriter` under test. This object acts as its context, array, target and voters."""

    spec = SPEC
    disk = LOCAL
    link = SimpleNamespace(device="nbd0")
    now = written_sectors = inclusions = 0
    in_sync = is_local_in_sync = is_steady = is_delivered = True
    has_long_backlog = False
    offered = None

    def __init__(self, monkeypatch):
        self.array = self
        self.uuids = {LOCAL: DEVICES[0], REMOTE: DEVICES[1]}
        self.sectors = {LOCAL: bytes(512), REMOTE: bytes(512)}
        monkeypatch.setattr(generations, "read_head", self.read)
        monkeypatch.setattr(
            generations, "write_sector", lambda path, _, data: self.sectors.update({path: data})
        )
        self.writer = generations.GenerationWriter(self, {"db-02": self}, self, lambda: self.is_local_in_sync)

    def read(self, path):
        superblock = parse_superblock(bytes(DiskLeg(device=self.uuids[path]).superblock()))
        return Leg(superblock, None, head=bytes(MARK_AT) + self.sectors[path])

    def clock_ms(self):
        return self.now

    def is_forced(self):
        return False

    async def traffic(self):
        return Traffic(0, 0, self.written_sectors)

    def has_received(self, _until):
        return self.is_delivered

    def record_generation(self, _origin, number, nodes):
        self.offered = (number, sorted(nodes))

    async def advances(self, after_ms=0):
        before = self.offered
        self.now += after_ms
        await self.writer.poll()
        return self.offered != before


@on_loop
async def test_generation_advances_each_minute_with_writes_and_on_request(monkeypatch):
    world = World(monkeypatch)
    assert await world.advances()
    assert not await world.advances(600_000)
    world.written_sectors += 8
    assert not await world.advances(59_000)
    assert await world.advances(1_000)
    assert not await world.advances(60_000)
    world.writer.request()
    assert await world.advances()
    assert world.offered == (world.read(REMOTE).generation.number, ["db-01", "db-02"])


@on_loop
async def test_write_that_target_never_receives_is_neither_confirmed_nor_reported(monkeypatch):
    world = World(monkeypatch)
    world.is_delivered = False
    polling = asyncio.create_task(world.writer.poll())
    await until(lambda: any(world.sectors[REMOTE]))
    world.in_sync = False
    world.is_delivered = True  # The relay of a later connection has no backlog.
    with pytest.raises(OSError, match="no longer in sync"):
        await polling
    assert world.offered is None
    assert await world.advances()
    assert world.offered[1] == ["db-01"]
    assert world.read(LOCAL).generation.confirmed == ()


@on_loop
async def test_cancelled_generation_is_not_reported_but_replaced(monkeypatch):
    world = World(monkeypatch)
    world.is_delivered = False
    polling = asyncio.create_task(world.writer.poll())
    await until(lambda: any(world.sectors[REMOTE]))
    polling.cancel()
    await asyncio.wait([polling])
    undelivered = world.read(REMOTE).generation.number
    world.is_delivered = True
    assert await world.advances()
    assert world.offered[0] > undelivered


@on_loop
async def test_long_backlog_delays_only_first_generation_of_target(monkeypatch):
    world = World(monkeypatch)
    for world.has_long_backlog, count in [(True, 1), (False, 2), (True, 2)]:
        world.writer.request()
        assert await world.advances()
        assert len(world.offered[1]) == count


@on_loop
async def test_reconnection_rejects_target_of_earlier_generation_or_on_copied_volume(monkeypatch):
    world = World(monkeypatch)
    old_local, old_remote = world.read(LOCAL), world.read(REMOTE)
    assert await world.advances()
    assert "earlier state" in describe_restored_target(world.read(LOCAL), old_remote, "sync ")
    assert "copy" in describe_restored_target(old_local, old_remote, f"sync {DEVICES[1]}")
    assert describe_restored_target(old_local, world.read(REMOTE), "sync ") == ""


@pytest.mark.parametrize("condition", ["is_local_in_sync", "is_steady"])
@on_virtual_loop
async def test_no_generation_is_written_while_local_leg_has_failed_or_target_is_unsteady(
    monkeypatch, condition
):
    world = World(monkeypatch)
    setattr(world, condition, False)
    assert not await world.advances()
    assert set(world.sectors.values()) == {bytes(512)}
    setattr(world, condition, True)
    assert await world.advances()


@on_virtual_loop
async def test_absent_target_does_not_delay_the_generation_of_the_source(monkeypatch):
    world = World(monkeypatch)
    world.in_sync = world.is_steady = world.is_delivered = False
    assert await world.advances()
    assert (world.offered[1], world.sectors[REMOTE]) == (["db-01"], bytes(512))


@on_virtual_loop
async def test_generation_is_not_reported_if_target_leaves_before_it_has_the_confirmation(monkeypatch):
    def has_received(_until):
        world.in_sync = not world.read(REMOTE).generation.confirmed
        return world.in_sync

    world = World(monkeypatch)
    world.has_received = has_received
    with pytest.raises(OSError, match="no longer in sync"):
        await world.writer.poll()
    assert world.offered is None


@on_virtual_loop
async def test_leg_that_got_a_new_uuid_in_a_resync_gets_a_valid_mark(monkeypatch):
    world = World(monkeypatch)
    assert await world.advances()
    world.uuids[REMOTE] = DEVICES[2]
    world.inclusions += 1
    assert await world.advances()
    assert world.read(REMOTE).generation.number == world.offered[0]
