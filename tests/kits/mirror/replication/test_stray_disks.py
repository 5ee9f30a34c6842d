"""Tests for the disks that another program adds to the array on the source's host."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, call

import pytest

from recovery_kits.mirror.replication.in_sync_set import InSyncSet
from recovery_kits.mirror.replication.leg_policy import AgreedStatus
from recovery_kits.mirror.replication.stray_disks import StrayDisks
from tests.kits.mirror.controller_harness import SPEC, World
from tests.kits.mirror.kit_harness import RUNNING, member
from tests.kits.mirror.legs import DiskLeg
from tests.kits.mirror.virtual_loop import on_virtual_loop
from tests.kits.mirror.voters import Voters, reporting_to_voters

LOCAL, TARGET = member("sdx", membership=1), member("nbd0", membership=2)
COPY, RE_ADDED = member("sdy", membership=3), member("sdx", membership=4)
BOTH = ("db-01", "db-02")


def state_with(*members):
    return replace(RUNNING, members=members)


@pytest.fixture
def start_source(tmp_path):
    """Return a function that starts a source with the voters' in-sync set and the array's members."""

    def start(in_sync, *members):
        voters, array = Voters(), AsyncMock()
        voters.agreed.append(frozenset(in_sync))
        in_sync_set = InSyncSet(voters, print, print)
        in_sync_set.agreed_status = lambda node: AgreedStatus.YES if node in in_sync else AgreedStatus.NO
        array.state.return_value = state_with(*members)
        spec = replace(SPEC, runtime=tmp_path)
        context = SimpleNamespace(
            spec=spec, array=array, in_sync_set=in_sync_set, leftover=AsyncMock(), log=print
        )
        link = SimpleNamespace(device="nbd0" if TARGET in members else "")
        leg = SimpleNamespace(node="db-02", in_sync="db-02" in in_sync, link=link)
        disks = StrayDisks(context, lambda: [leg])
        disks.adopt_local_disk(state_with(*members))
        return disks, array

    return start


@pytest.mark.parametrize(
    ("in_sync", "members", "calls"),
    [
        (BOTH, (LOCAL, TARGET), []),
        ((), (LOCAL,), []),
        (("db-01",), (LOCAL, COPY), [call.fail("sdy"), call.renew_bitmap(), call.remove("sdy")]),
        (("db-01",), (LOCAL, replace(COPY, faulty=True)), [call.renew_bitmap(), call.remove("sdy")]),
        (("db-02",), (RE_ADDED, TARGET), [call.fail("sdx")]),
        (("db-02",), (replace(RE_ADDED, faulty=True), TARGET), []),
    ],
    ids=["healthy", "new", "copy", "interrupted removal", "local disk", "failed local disk"],
)
@on_virtual_loop
async def test_only_a_disk_that_no_agent_has_added_is_taken_out_of_use(start_source, in_sync, members, calls):
    disks, array = start_source(in_sync, *members)
    await disks.remove()
    assert array.mock_calls == [call.state(), *calls]


@pytest.mark.parametrize(
    ("in_sync", "members"),
    [(BOTH, (LOCAL, COPY)), (BOTH, (COPY, TARGET)), (("db-01",), (replace(LOCAL, faulty=True), COPY))],
    ids=["may be the target", "may be the local disk", "last working disk"],
)
@on_virtual_loop
async def test_unknown_disk_stays_while_the_mirror_may_depend_on_it(start_source, in_sync, members):
    disks, array = start_source(in_sync, *members)
    with pytest.raises(OSError, match="may depend on sdy"):
        await disks.remove()
    assert array.mock_calls == [call.state()]


@pytest.mark.parametrize(
    ("local", "is_in_sync"),
    [(LOCAL, True), (replace(LOCAL, in_sync=False), False), (RE_ADDED, False)],
    ids=["unchanged", "recovering", "re-added"],
)
def test_local_disk_is_in_sync_only_as_the_complete_member_that_was_adopted(start_source, local, is_in_sync):
    disks, _ = start_source(BOTH, LOCAL, TARGET)
    assert disks.is_local_in_sync(state_with(local, TARGET)) is is_in_sync
    assert disks.find(state_with(local, TARGET)) == []  # The voters have not excluded it.


@pytest.mark.parametrize("in_sync", [(), BOTH], ids=["no set yet", "listed"])
def test_local_disk_of_a_restarted_array_replaces_the_record(start_source, in_sync):
    start_source(BOTH, LOCAL)
    disks, _ = start_source(in_sync, RE_ADDED)
    assert disks.is_local_in_sync(state_with(RE_ADDED))


@on_virtual_loop
async def test_no_target_is_attached_until_the_stray_disks_are_removed(monkeypatch):
    world = World(monkeypatch)
    world.leg = world.index = None
    world.image, remove = DiskLeg().image(), AsyncMock(side_effect=OSError("sdy is busy"))
    world.controller._context = replace(world.controller._context, remove_stray_disks=remove)
    async with reporting_to_voters(world.in_sync_set):
        await world.run_steps(5)
    assert (world.actions, world.controller.last_error) == ([], "sdy is busy")
