"""Tests of when a rebooted owner starts its hierarchy without waiting for all of `startup_grace`."""

from dataclasses import replace
from typing import Any

import pytest

from agent.core.effects import SelfFenceRecord
from agent.core.enums import Action, Fencing, Quorum
from agent.core.ids import NodeId
from tests.core.reference import FS, GROUPWARE, A, B, C, cluster, groupware
from tests.simulated.script import HANGS
from tests.simulated.world import World

GRACE_MS, DEAD_AFTER_MS = 30_000, 2_000
ARBITER: dict[str, Any] = {"arbiter": True, "alone_ms": 0}
WITNESS: dict[str, Any] = {"nodes": (A, B, C), "witnesses": (C,)}


def started(**settings: Any) -> World:
    """Return a cluster with majority quorum that is in service on db-01."""
    world = World(cluster(groupware(), quorum=Quorum.MAJORITY, **settings))
    world.start()
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [A]
    return world


def powered_off(**settings: Any) -> World:
    """Return a cluster in which the owner db-01 and the standby db-02 have both lost power."""
    world = started(**settings)
    world.power_off(A)
    world.power_off(B)
    world.run(5_000)
    return world


def start_delay_ms(world: World, node: NodeId) -> int:
    """Boot a node unless it is on, and return the time until the hierarchy is in service there."""
    since = world.now
    world.boot(node)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [node], 2 * GRACE_MS)
    return world.now - since


@pytest.mark.parametrize("voters", [ARBITER, WITNESS], ids=["arbiter", "witness"])
def test_rebooted_owner_with_majority_waits_only_dead_after(voters: dict[str, Any]) -> None:
    assert DEAD_AFTER_MS <= start_delay_ms(powered_off(**voters), A) < 2 * DEAD_AFTER_MS


def test_wait_counts_from_first_response_of_arbiter() -> None:
    world = powered_off(**ARBITER)
    world.arbiter.away = True
    world.boot(A)
    world.run(4_900)
    world.arbiter.away = False
    assert DEAD_AFTER_MS <= start_delay_ms(world, A) < GRACE_MS // 3


def test_rebooted_standby_waits_for_startup_grace() -> None:
    assert start_delay_ms(powered_off(**ARBITER), B) >= GRACE_MS


def test_rebooted_owner_waits_for_startup_grace_if_arbiter_shows_later_owner() -> None:
    world = started(**ARBITER)
    world.power_off(A)
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [B]
    world.power_off(B)
    assert start_delay_ms(world, A) >= GRACE_MS


def test_rebooted_owner_waits_for_startup_grace_if_fencing_is_required() -> None:
    assert start_delay_ms(powered_off(fencing=Fencing.REQUIRED, **ARBITER), A) >= GRACE_MS


def test_rebooted_owner_waits_for_startup_grace_before_it_fences_suspect() -> None:
    world = powered_off(fencing=Fencing.BESIDE, **ARBITER)
    machine = world.machines[A]
    (register,) = machine.disk.registers
    machine.disk = replace(machine.disk, registers=(replace(register, suspects=(B,)),))
    assert start_delay_ms(world, A) >= GRACE_MS


def test_owner_that_self_fenced_for_resource_waits_for_startup_grace() -> None:
    world = powered_off(**ARBITER)
    machine = world.machines[A]
    machine.disk = replace(machine.disk, remedies=(SelfFenceRecord(hierarchy=GROUPWARE, tag=FS, why="busy"),))
    assert start_delay_ms(world, A) >= GRACE_MS


def test_rebooted_owner_waits_for_probes_of_live_peer() -> None:
    world = powered_off(**ARBITER)
    world.script.always(B, FS, Action.CHECK, HANGS)
    world.boot(B)
    assert start_delay_ms(world, A) > 3 * DEAD_AFTER_MS


def test_rebooted_owner_with_stale_replica_starts_nothing() -> None:
    world = powered_off(**ARBITER)
    machine = world.machines[A]
    (register,) = machine.disk.registers
    machine.disk = replace(machine.disk, registers=(replace(register, in_sync=(B,)),))
    world.boot(A)
    world.run(2 * GRACE_MS)
    assert world.occupied(GROUPWARE) == []
