"""Tests that `LocalReplica` reports the state of the local disk and persists when it was last in sync."""

from dataclasses import replace
from pathlib import Path

import pytest

from agent.core.enums import Holds
from recovery_kits.contract import Site
from recovery_kits.mirror import disk
from recovery_kits.mirror.disk import FoundDisk
from recovery_kits.mirror.local_replica import LocalReplica
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner
from tests.kits.mirror.legs import MIB, SPARE, DiskLeg, Image
from tests.kits.mirror.voters import Voters
from tests.support.waiting import on_loop

UPDATED_S = 1_800_000_000  # The update time in the test legs' superblocks.
SITE = Site(nodes={"db-01": ("10.0.3.4",), "db-02": ("10.0.6.4",)})
RECOVERING = 1 | 2  # The md feature bits for a bitmap and for a recovery offset.


class World:
    """A `LocalReplica` under test, with a fake disk, fake voters, a manual clock and a captured log."""

    def __init__(self, folder: Path) -> None:
        self.voters, self.now_s, self.log = Voters(), UPDATED_S + 1_000.0, list[str]()
        self.folder, self.image = folder, DiskLeg().image()
        self.replica = self.new_replica()

    def new_replica(self) -> LocalReplica:
        """Return a new `LocalReplica` on the same disk and state file, as after a restart of the agent."""
        given = replace(
            tools(ScriptedRunner(), self.log.append), node="db-02", replicas=self.voters, site=SITE
        )
        return LocalReplica(self.folder / "copy.json", self._read, given, lambda: self.now_s)

    def set_in_sync(self, *nodes: str) -> None:
        self.voters.agreed.append(frozenset(nodes))

    async def poll(self) -> tuple[Holds, int]:
        """Run one iteration of the background task, and return the replica state that was last reported."""
        await self.replica.load()
        await self.replica.check_superblock()
        await self.replica.save_if_due()
        return self.voters.replica_reports[-1]

    async def _read(self, offset: int, length: int) -> bytes:
        return await Image(self.image)(offset, length)


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


@on_loop
async def test_stale_replica_reports_last_in_sync_time_across_restart(world: World) -> None:
    world.set_in_sync("db-01", "db-02")
    assert await world.poll() == (Holds.WHOLE, 0)
    world.now_s += 30
    await world.poll()
    world.set_in_sync("db-01")
    world.now_s += 7_200
    assert await world.poll() == (Holds.WHOLE, UPDATED_S + 1_030)
    world.replica = world.new_replica()
    assert await world.poll() == (Holds.WHOLE, UPDATED_S + 1_030)
    assert world.log == []


@on_loop
async def test_last_in_sync_time_is_within_one_minute_after_power_cut(world: World) -> None:
    world.set_in_sync("db-01", "db-02")
    for _ in range(100):
        await world.poll()
        world.now_s += 1
    world.replica = world.new_replica()
    world.set_in_sync("db-01")
    _, as_of_s = await world.poll()
    assert 40 <= as_of_s - UPDATED_S - 1_000 <= 100


@on_loop
async def test_record_for_different_leg_is_ignored(world: World) -> None:
    world.set_in_sync("db-02")
    await world.poll()
    world.image = DiskLeg(device=DiskLeg().array).image()
    world.set_in_sync("db-01")
    world.replica = world.new_replica()
    assert await world.poll() == (Holds.WHOLE, UPDATED_S)


@on_loop
async def test_out_of_sync_duration_of_peer_persists_across_restart(world: World) -> None:
    world.set_in_sync("db-01", "db-02")
    await world.poll()
    assert world.replica.out_of_sync_s("db-01") is None
    world.set_in_sync("db-02")
    await world.poll()
    world.now_s += 7_200
    world.replica = world.new_replica()
    await world.poll()
    assert world.replica.out_of_sync_s("db-01") == 7_200
    world.set_in_sync("db-01")  # db-01 was forced into service, which invalidates this node's record.
    await world.poll()
    world.set_in_sync("db-02")
    await world.poll()
    assert world.replica.out_of_sync_s("db-01") == 0


@pytest.mark.parametrize(
    ("leg", "percent"),
    [
        (DiskLeg(features=RECOVERING, recovery_offset=4 * MIB // 512), 6.2),
        (DiskLeg(roles=[0, SPARE]), 0.0),
    ],
)
@on_loop
async def test_unfinished_resync_is_reported_as_partial(world: World, leg: DiskLeg, percent: float) -> None:
    world.set_in_sync("db-01", "db-02")  # The disk's state takes precedence over the in-sync set.
    world.image = leg.image()
    assert await world.poll() == (Holds.PARTIAL, 0)
    assert world.replica.percent == percent


@on_loop
async def test_unchanged_state_is_reported_only_once(world: World) -> None:
    world.image = bytes(MIB)
    for _ in range(3):
        await world.poll()
    world.replica.update_from_inspection(FoundDisk(disk.DiskContent.FOREIGN, "/dev/sdx holds xfs"))
    world.replica.update_from_inspection(FoundDisk(disk.DiskContent.UNREADABLE, "no answer"))
    assert world.voters.replica_reports == [(Holds.BLANK, 0), (Holds.FOREIGN, 0), (Holds.UNREADABLE, 0)]
