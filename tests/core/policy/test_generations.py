"""Tests of the voters' record of generations, and of the node that starts after disks were restored."""

import copy
import itertools
from dataclasses import replace

import pytest

from agent.core.enums import Holds, Quorum, Trust
from agent.core.messages import BringInService, TakeOutOfService
from agent.core.policy import vote_count
from agent.core.policy.replicas import generations, in_sync_set
from agent.executor.replicas import InSyncSets
from tests.core.reference import CYDE, FS, GROUPWARE, A, B, cluster, with_resource
from tests.core.replicated import replicated, report_in_sync, running_mirror, trust_replica
from tests.simulated.mirror import all_in_sync
from tests.simulated.world import World

DISKS = ("original", "copied", "behind")  # in order of preference


def kit_interface(world, node, tag=FS):
    machine = world.machines[node]
    sets = InSyncSets(
        lambda event: world.step(machine, machine.agent, event), lambda: machine.clock(world.now)
    )
    sets.after_step(world.node(node).context)
    return sets.for_resource(GROUPWARE, tag)


def recorded_mirror():
    world = running_mirror()
    kit_interface(world, A).record_generation("origin", 7, (A, B))
    world.run(1_000)
    return world


def restored_mirror(disks):
    world = recorded_mirror()
    world.command(A, TakeOutOfService(hierarchy=GROUPWARE))
    world.run(5_000)
    for node, disk in disks.items():
        kit_interface(world, node).found_restored(0, behind=disk == "behind", copied=disk == "copied")
    world.run(2_000)
    return world


@pytest.mark.parametrize(("first", "second"), list(itertools.product(DISKS, repeat=2)))
def test_best_disk_starts_and_none_that_is_behind(first, second):
    world = restored_mirror({A: first, B: second})
    world.command(A, BringInService(hierarchy=GROUPWARE))
    world.run(5_000)
    best = A if DISKS.index(first) <= DISKS.index(second) else B
    assert world.in_service(GROUPWARE) == ([] if first == second == "behind" else [best])


@pytest.mark.parametrize(("peer_as_of_s", "owner"), [(99, A), (100, A), (101, B)])
def test_later_of_two_copies_starts(peer_as_of_s, owner):
    world = restored_mirror({})
    kit_interface(world, A).found_restored(100, behind=False, copied=True)
    kit_interface(world, B).found_restored(peer_as_of_s, behind=False, copied=True)
    world.run(1_000)
    world.command(A, BringInService(hierarchy=GROUPWARE))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [owner], within_ms=5_000)


def test_only_copied_volume_awaits_report_and_only_of_live_peer():
    world = restored_mirror({A: "original"})
    kit = kit_interface(world, A)
    assert kit.unreported_nodes() == ()
    kit.found_restored(0, behind=False, copied=True)
    assert kit.unreported_nodes() == (B,)
    for holds, awaited, newer in [
        (Holds.WHOLE, (), (B,)),
        (Holds.BLANK, (), ()),
        (Holds.UNREADABLE, (B,), ()),
    ]:
        kit_interface(world, B).found(holds)
        world.run(500)
        assert (kit.unreported_nodes(), kit.newer_peers()) == (awaited, newer)
    world.power_off(B)
    world.run(2 * world.grant_ms)
    assert kit.unreported_nodes() == ()


def test_only_in_sync_replica_neither_waits_nor_yields_on_copied_volume():
    world = running_mirror(replicas=(A,))
    kit = kit_interface(world, A)
    kit.found_restored(0, behind=False, copied=True)
    assert kit.unreported_nodes() == ()
    kit_interface(world, B).found(Holds.WHOLE)
    world.run(500)
    assert kit.newer_peers() == ()


@pytest.mark.parametrize("peer_has_copy", [False, True])
def test_copied_volume_of_second_mirror_stops_start_of_first(peer_has_copy):
    world = restored_mirror({A: "original"})
    world.reload(cluster(with_resource(replicated(), CYDE, replicated=True)))
    first = kit_interface(world, A)
    assert first.unreported_nodes() == (A,)
    kit_interface(world, A, CYDE).found_restored(0, behind=False, copied=True)
    assert first.unreported_nodes() == (B,)
    kit_interface(world, B).found_restored(0, behind=False, copied=peer_has_copy)
    kit_interface(world, B, CYDE).found(Holds.WHOLE)
    world.run(1_000)
    assert first.newer_peers() == (B,)
    plan = in_sync_set.replica_set(world.node(A).context, GROUPWARE, FS).recovery_plan()
    assert (plan and plan.command) == (f"kage mirror force {FS} {A}" if peer_has_copy else None)


@pytest.mark.parametrize(("copied", "owner"), [(False, A), (True, B)])
def test_last_owner_waits_for_booting_peer_only_on_copied_volume(copied, owner):
    world = World(cluster(replicated(), quorum=Quorum.MAJORITY, arbiter=True))
    for machine in world.machines.values():
        machine.disk = all_in_sync(world.cluster)
    world.start()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=40_000)
    for node in (A, B):
        world.power_off(node)
    world.boot(A)
    kit_interface(world, A).found_restored(0, behind=False, copied=copied)
    world.run(world.cluster.startup_grace_ms - 2_000)
    assert world.in_service(GROUPWARE) == ([] if copied else [A])
    world.boot(B)
    kit_interface(world, B).found(Holds.WHOLE)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [owner], within_ms=20_000)


def test_stop_records_last_generation_but_move_needs_none():
    world = recorded_mirror()
    world.command(A, BringInService(hierarchy=GROUPWARE, node=B))
    assert not kit_interface(world, A).stays_stopped()
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=5_000)
    world.command(B, TakeOutOfService(hierarchy=GROUPWARE))
    world.run(world.setting.persist_ms + 1)
    assert kit_interface(world, B).stays_stopped()
    kit_interface(world, B).record_generation("origin", 8, (A, B))
    world.run(5_000)
    assert kit_interface(world, A).recorded_generation() == ("origin", 8)


def test_failover_to_copied_volume_does_not_wait_for_lost_original():
    world = recorded_mirror()
    kit_interface(world, A).found(Holds.WHOLE)
    kit_interface(world, B).found_restored(0, behind=False, copied=True)
    world.run(2_000)
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=30_000)


@pytest.mark.parametrize(
    ("disk", "other"), [("behind", "behind"), ("behind", "original"), ("copied", "original")]
)
def test_force_starts_restored_disk_after_confirmation(disk, other):
    world = restored_mirror({A: disk, B: other})
    plan = in_sync_set.replica_set(world.node(B).context, GROUPWARE, FS).recovery_plan()
    assert (plan and plan.command) == (f"kage mirror force {FS} {A}" if other == "behind" else None)
    assert not trust_replica(world, A, first=False, lose=()).accepted
    assert trust_replica(world, A, first=False, lose=(B,)).accepted
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)
    assert kit_interface(world, A).recorded_generation() is None
    assert kit_interface(world, A).is_forced()


def test_record_does_not_apply_to_replica_that_was_resynced_since():
    world = recorded_mirror()
    assert kit_interface(world, B).recorded_generation() == ("origin", 7)
    report_in_sync(world, A, A)
    report_in_sync(world, A, A, B)
    world.run(1_000)
    assert kit_interface(world, A).recorded_generation() == ("origin", 7)
    assert kit_interface(world, B).recorded_generation() is None


def test_pending_record_neither_delays_nor_fakes_commit_of_in_sync_set():
    world = recorded_mirror()
    context = world.node(A).context
    at = world.machines[A].clock(world.now)
    kit_interface(world, A).record_generation("origin", 8, (A, B))
    assert not context.authority.is_committed(GROUPWARE)
    assert in_sync_set.is_committed(context, GROUPWARE, (A, B), at)
    report_in_sync(world, A, A)
    kit_interface(world, A).record_generation("origin", 9, (A,))
    assert not in_sync_set.is_committed(context, GROUPWARE, (A,), at)


def test_unsupported_peer_deletes_record_and_prevents_new_ones():
    world = recorded_mirror()
    context = copy.deepcopy(world.node(A).context)
    context.state.peers[B].is_too_old = True
    assert not generations.may_record(context, GROUPWARE, world.machines[A].clock(world.now))
    assert generations.discard_void_records(context, GROUPWARE, Trust.IN_SYNC)
    assert context.authority.register(GROUPWARE).generations == ()


def test_stop_stays_committed_after_downgraded_peer_has_dropped_record():
    world = restored_mirror({})
    world.power_off(B)
    disk = world.machines[B].disk
    registers = tuple(replace(register, generations=()) for register in disk.registers)
    assert registers != disk.registers
    world.machines[B].disk = replace(disk, registers=registers)
    world.boot(B)
    world.run(40_000)
    assert all(vote_count.is_hold_committed(world.node(node).context, GROUPWARE) for node in (A, B))
