"""Tests of ownership without quorum: register ordering, persistence before action, restarts and reboots."""

from itertools import pairwise

import pytest

from agent.core.authority.contract import AuthorityStatus
from agent.core.authority.liveness_based import LivenessBased
from agent.core.authority.registers import after_reboot, after_release, after_takeover, is_newer
from agent.core.effects import DurableState, Kind, Publish
from agent.core.enums import Action
from agent.core.events import Persisted
from agent.core.ids import Instant, NodeId
from agent.core.incremental.deadlines import Deadlines
from agent.core.messages import Register
from agent.core.policy.ownership.eligibility import ineligibility_reason
from agent.core.state import OwnershipState
from tests.core.reference import (
    CYDE,
    FS,
    GROUPWARE,
    A,
    B,
    bring_in_service,
    cluster,
    groupware,
    running,
    take_out_of_service,
)
from tests.simulated.script import HANGS
from tests.simulated.setting import Setting
from tests.simulated.world import World


def owner(world: World, node: NodeId) -> NodeId | None:
    return world.node(node).context.authority.register(GROUPWARE).owner


def kinds(world: World, node: NodeId) -> list[Kind]:
    return [notice.kind for _, teller, notice in world.notices if teller == node]


def test_takeover_is_persisted_before_it_is_published_or_acted_on() -> None:
    world = running()
    machine = world.machines[B]
    machine.persist_ms = 700
    world.power_off(A)
    world.run(10_000)
    assert machine.agent is not None
    life = machine.agent.history
    told = next(
        event
        for event, effects in life
        for each in effects
        if isinstance(each, Publish) and each.report.hierarchies[0].register.owner == B
    )
    assert isinstance(told, Persisted)
    began = next(at for at, node, start in world.actions if node == B and start.action is Action.RESTORE)
    sought = next(
        at for at, _, notice in world.notices if notice.kind is Kind.OWNERSHIP_SOUGHT and at > 3_000
    )
    assert began >= sought + 700


def test_standby_takes_over_from_lost_owner() -> None:
    world = running()
    world.power_off(A)
    world.run(4_000)
    assert world.in_service(GROUPWARE) == [B]
    assert owner(world, B) == B


def test_returning_former_owner_does_not_take_hierarchy_back() -> None:
    world = running()
    world.power_off(A)
    world.run(10_000)
    world.boot(A)
    world.run(60_000)
    assert world.in_service(GROUPWARE) == [B]
    assert owner(world, A) == B


def test_split_brain_resolves_to_owner_with_newer_register() -> None:
    world = running(may_part=True)
    world.network.partition(A, B)
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A, B]  # quorum = "none" cannot prevent this split brain.
    world.network.heal()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    assert world.occupied(GROUPWARE) == [B]
    assert Kind.OWNERSHIP_LOST in kinds(world, A)


def test_split_brain_in_same_term_resolves_by_priority() -> None:
    world = World(cluster(), Setting(may_partition=True))
    world.network.partition(A, B)
    world.start()
    world.run(40_000)
    assert world.in_service(GROUPWARE) == [A, B]
    world.network.heal()
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_full_disk_blocks_takeover_and_alarms_once() -> None:
    world = running()
    world.machines[B].disk_full = True
    world.power_off(A)
    world.run(60_000)
    assert world.occupied(GROUPWARE) == []
    assert kinds(world, B).count(Kind.STORE_FAILED) == 1


def test_takeover_proceeds_when_disk_has_space_again() -> None:
    world = running()
    world.machines[B].disk_full = True
    world.power_off(A)
    world.run(20_000)
    world.machines[B].disk_full = False
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [B]
    assert Kind.STORE_MENDED in kinds(world, B)


def test_local_recovery_works_with_full_disk() -> None:
    world = running()
    world.machines[A].disk_full = True
    world.break_resource(A, CYDE)
    world.run(30_000)
    assert world.in_service(GROUPWARE) == [A]


def test_failed_write_is_retried_when_disk_has_space_again() -> None:
    world = running()
    world.machines[A].disk_full = True
    world.command(A, take_out_of_service())
    world.run(10_000)
    world.machines[A].disk_full = False
    world.run(5_000)
    kept = world.machines[A].disk.registers[0]
    assert kept.held
    assert kept.owner is None


def test_node_with_full_disk_stays_ineligible() -> None:
    world = running()
    world.machines[B].disk_full = True
    world.power_off(A)
    for _ in range(40):  # Check at many different moments.
        world.run(150)
        if Kind.STORE_FAILED in kinds(world, B):
            assert "cannot write its state to disk" in ineligibility_reason(
                world.node(B).context, GROUPWARE, world.machines[B].clock(world.now)
            )


def test_restarted_agent_adopts_running_resources_with_checks_only() -> None:
    world = running()
    world.crash(A)
    world.run(1_000)
    seen = len(world.actions)
    world.start(A)
    world.run(20_000)
    done = {(node, start.action) for _, node, start in world.actions[seen:]}
    assert {action for _, action in done} == {Action.CHECK}
    assert world.in_service(GROUPWARE) == [A]
    assert Kind.ADOPTED in kinds(world, A)


def test_restarted_agent_adopts_without_waiting_for_absent_peer() -> None:
    world = running()
    world.power_off(B)
    world.crash(A)
    world.run(5_000)
    world.start(A)
    world.run(100)
    assert Kind.ADOPTED in kinds(world, A)


def test_restarted_agent_completes_interrupted_start() -> None:
    world = World(cluster())
    world.start()
    world.run_until(lambda: bool(world.machines[A].working), within_ms=2_000)
    world.crash(A)
    world.run(500)
    world.start(A)
    world.run(5_000)
    assert world.in_service(GROUPWARE) == [A]


def test_restarted_agent_removes_leftovers_after_hierarchy_moved() -> None:
    # The resources of a dead agent keep running, which quorum = "none" cannot detect.
    world = running(may_part=True)
    world.crash(A)
    world.break_resource(A, CYDE)  # A partly failed hierarchy must be removed as well.
    world.run(10_000)
    assert world.in_service(GROUPWARE) == [B]
    world.start(A)
    world.run(10_000)
    assert world.occupied(GROUPWARE) == [B]


def test_restarted_agent_completes_interrupted_removal_of_lost_hierarchy() -> None:
    world = running(may_part=True)
    world.network.partition(A, B)
    world.run(5_000)
    world.script.once(A, FS, Action.REMOVE, HANGS)
    world.network.heal()
    world.run(2_000)
    assert world.occupied(GROUPWARE) == [A, B]
    world.break_resource(A, FS)
    world.crash(A)
    world.start(A)
    world.run(2_000)
    assert world.occupied(GROUPWARE) == [B]


def test_quickly_rebooted_owner_restores_hierarchy_instead_of_adopting() -> None:
    world = running()
    world.power_off(A)
    world.run(500)  # The reboot is faster than `dead_after`.
    world.boot(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=5_000)
    assert Kind.ADOPTED not in kinds(world, A)


def test_each_takeover_increments_term() -> None:
    world = running()
    terms = []
    for node in (B, A, B):
        world.command(A, bring_in_service(node))
        world.run(3_000)
        terms.append(world.node(A).context.authority.register(GROUPWARE).term)
    assert all(later == earlier + 1 for earlier, later in pairwise(terms))


INITIAL = Register(hierarchy=GROUPWARE)


def test_register_with_later_term_or_revision_is_newer() -> None:
    spec = groupware()
    mine = after_takeover(INITIAL, A, 1)
    theirs = after_takeover(mine, B, 2)
    assert is_newer(theirs, mine, spec)
    assert is_newer(after_release(mine, successor=None, held=False), mine, spec)
    assert not is_newer(mine, mine, spec)


@pytest.mark.parametrize("other", [A, B])
def test_register_tie_is_broken_consistently(other: NodeId) -> None:
    spec = groupware()
    one, two = after_takeover(INITIAL, A, 1), after_takeover(INITIAL, B, 1)
    assert is_newer(one, two, spec)
    assert not is_newer(two, one, spec)
    held = after_release(INITIAL, successor=None, held=True)
    later = after_takeover(INITIAL, other, 1)
    assert is_newer(held, later, spec)  # An operator's hold wins against a simultaneous takeover.


def test_reboot_clears_only_own_ownership() -> None:
    mine = after_takeover(INITIAL, A, 1)
    assert after_reboot(mine, B) is mine
    after = after_reboot(mine, A)
    assert (after.owner, after.previous, after.term) == (None, A, mine.term)


def test_unpersisted_takeover_yields_to_peer_takeover() -> None:
    life = OwnershipState(registers={GROUPWARE: INITIAL})
    authority = LivenessBased(A, life, cluster(), other_durable=DurableState, deadlines=Deadlines())
    authority.acquire(GROUPWARE, Instant(1_000))
    authority.merge_register(after_takeover(INITIAL, B, 1), Instant(1_001))
    authority.step(Persisted(Instant(1_002), 2))
    assert authority.status(GROUPWARE, Instant(1_002)) is AuthorityStatus.NONE
    assert authority.register(GROUPWARE).owner == B
