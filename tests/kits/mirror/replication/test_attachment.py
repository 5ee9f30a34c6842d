"""Tests that `LegController` trusts only a member that an agent has added, whoever else adds its leg."""

import errno
from dataclasses import replace

import pytest

from recovery_kits.mirror.md.chunks import Chunks
from recovery_kits.mirror.md.superblock import SUPERBLOCK_AT, SUPERBLOCK_BYTES, parse_superblock
from recovery_kits.mirror.replication.attachment import Attachment
from tests.kits.mirror.controller_harness import SPEC
from tests.kits.mirror.handover_harness import DETACHED, HandoverWorld
from tests.kits.mirror.kit_harness import member
from tests.kits.mirror.legs import DiskLeg
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.kits.mirror.voters import reporting_to_voters

BOTH = {"db-01", "db-02"}
BITMAP_RESYNC, FULL_RESYNC = ["connect", "re-add nbd0"], ["connect", "add nbd0"]
OWN, FOREIGN, RECORDED = 7, 8, 9  # These are numbers of memberships.


class NumberingWorld(HandoverWorld):
    """A mirror in which the agent's additions have the membership `OWN`."""

    def _join(self, action):
        super()._join(action)
        self.leg = {**self.leg, "membership": OWN, "write_mostly": True}
        return member(self.device, **self.leg)


@pytest.fixture
def start_agent(monkeypatch, tmp_path):
    """Return a function that starts an agent on the same host, and takes the fields of md's member."""

    def start(leg=None, *, listed=False):
        world = NumberingWorld(monkeypatch, replace(SPEC, runtime=tmp_path))
        world.leg, world.index = leg and {"slot": 1, "write_mostly": True, **leg}, leg and 0
        world.voters.agreed.append(frozenset(BOTH if listed else {"db-01"}))
        return world

    return start


async def run(world, steps=10):
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(steps)
    return world.actions


@on_virtual_loop
async def test_chunks_that_only_the_target_has_written_are_marked_before_its_device_exists(start_agent):
    world, marked = start_agent(), []
    world.image, connect = DiskLeg(dirty=[40, 41]).image(), world.connect
    world.connect = lambda session: marked.append(world.marked) or connect(session)
    assert await run(world) == BITMAP_RESYNC
    assert marked == [world.chunks]
    assert not Chunks([(40, 41)]) - world.chunks


@pytest.mark.parametrize("is_full", [False, True])
@on_virtual_loop
async def test_only_a_leg_that_needs_a_full_resync_loses_its_slot_before_its_device_exists(
    start_agent, is_full
):
    world, found = start_agent(), []

    async def inspect_and_connect(session):
        found.append((parse_superblock(world.image[SUPERBLOCK_AT:][:SUPERBLOCK_BYTES]).slot, world.renewals))
        await connect(session)

    connect, world.connect = world.connect, inspect_and_connect
    world.controller.request_resync(full=is_full)
    await run(world)
    assert found == [(None, 1) if is_full else (1, 0)]


@on_virtual_loop
async def test_leg_keeps_its_slot_if_the_bitmap_cannot_be_replaced(start_agent):
    async def fail():
        raise OSError(errno.EBUSY, "busy")

    world = start_agent()
    before, world.renew_bitmap = world.image, fail
    world.controller.request_resync(full=True)
    assert (await run(world), world.image) == ([], before)


@on_virtual_loop
async def test_leg_that_another_program_adds_during_the_attach_is_never_in_sync(start_agent):
    world, states = start_agent(), []

    async def lose_race(device, _chunks):
        del world.re_add
        world.leg = {"slot": 1, "membership": FOREIGN}
        world.controller.update(world.state())
        states.append(world.controller.details()["state"])
        raise OSError(errno.EIO, f"another program has added {device}")

    world.re_add = lose_race
    assert await run(world) == ["connect", "disconnect", *DETACHED, *BITMAP_RESYNC]
    assert states == ["copying"]
    assert BOTH not in world.voters.requested


@pytest.mark.parametrize("in_sync", [False, True], ids=["copying", "complete"])
@pytest.mark.parametrize(
    ("write_mostly", "resync"), [(True, BITMAP_RESYNC), (False, FULL_RESYNC)], ids=["target", "former source"]
)
@on_virtual_loop
async def test_unrecorded_member_outside_the_in_sync_set_is_attached_again(
    start_agent, in_sync, write_mostly, resync
):
    world = start_agent({"membership": FOREIGN, "in_sync": in_sync, "write_mostly": write_mostly})
    assert await run(world) == [*DETACHED, *resync]
    assert BOTH not in world.voters.requested


@on_virtual_loop
async def test_member_that_the_voters_hold_as_in_sync_stays_without_a_record(start_agent):
    world = start_agent({"membership": FOREIGN, "write_mostly": False}, listed=True)
    assert await run(world) == []
    assert world.voters.requested == [BOTH]


@on_virtual_loop
async def test_restarted_agent_continues_its_own_resync_and_includes_the_replica(start_agent):
    assert await run(start_agent()) == BITMAP_RESYNC
    world = start_agent({"membership": OWN, "in_sync": False})
    await run(world)
    world.leg["in_sync"] = True
    assert await run(world) == []
    assert world.voters.requested[-1] == BOTH


@pytest.mark.parametrize("in_sync", [False, True], ids=["recovering", "trusted by md"])
@pytest.mark.parametrize("listed", [False, True], ids=["excluded", "listed"])
@on_virtual_loop
async def test_leg_of_a_leftover_recording_is_never_in_sync_and_leaves_after_the_agreement(
    start_agent, tmp_path, in_sync, listed
):
    recorded = member("nbd0", membership=RECORDED)  # The previous agent has added the leg itself.
    Attachment(replace(SPEC, runtime=tmp_path), "db-02", print).record(recorded)
    world = start_agent({"membership": RECORDED, "in_sync": in_sync}, listed=listed)
    world.leftover.membership, world.leftover.is_pending = RECORDED, True
    world.voters.open.clear()
    assert await run(world) == []
    world.voters.open.set()
    assert await run(world, steps=4) == ["end recording", "remove nbd0", *BITMAP_RESYNC]
    assert BOTH not in world.voters.requested


@on_virtual_loop
async def test_healthy_leg_stays_in_sync_while_another_leg_is_recorded(start_agent):
    world = start_agent({"membership": OWN}, listed=True)
    world.leftover.membership, world.leftover.is_pending = RECORDED, True
    assert await run(world) == []
    assert world.voters.requested == [BOTH]


@on_virtual_loop
async def test_leftover_recording_ends_before_any_leg_is_added(start_agent):
    world = start_agent()
    world.leftover.membership, world.leftover.is_pending = RECORDED, True
    assert await run(world) == ["end recording", *BITMAP_RESYNC]


@on_virtual_loop
async def test_member_that_is_replaced_between_two_polls_is_detached_after_the_agreement(start_agent):
    world = start_agent({"membership": OWN}, listed=True)
    await run(world)
    world.leg["membership"] = FOREIGN
    world.voters.open.clear()
    assert await run(world) == []
    assert world.controller.details()["state"] == "waiting"
    world.voters.open.set()
    assert await run(world) == [*DETACHED, *BITMAP_RESYNC]


def test_record_that_cannot_be_written_holds_for_this_agent_only(tmp_path):
    (tmp_path / ".attached").touch()
    spec, leg, log = replace(SPEC, runtime=tmp_path), member("nbd0", membership=OWN), []
    attachment = Attachment(spec, "db-02", log.append)
    attachment.record(leg)
    assert attachment.matches(leg)
    assert not Attachment(spec, "db-02", log.append).matches(leg)
    assert ["cannot record" in line for line in log] == [True]
