"""Tests of the recommended setup, two nodes and an arbiter: when its vote is used, and how its outage is
handled.
"""

from dataclasses import replace

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Quorum
from agent.core.events import AddressChecked
from agent.core.ids import FOREVER
from agent.core.messages import ArbiterRecord, Register
from agent.core.model import Heartbeat
from tests.core.queries import start_times
from tests.core.reference import (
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
from tests.simulated.script import ScriptedResult
from tests.simulated.world import World
from tests.support.messages import fields


@pytest.fixture
def world() -> World:
    """Return a cluster whose hierarchy has been in service on db-01 for ten lease periods."""
    made = running(quorum=Quorum.MAJORITY, arbiter=True)
    made.run(10 * made.grant_ms)
    assert made.holders(GROUPWARE) == [A]
    return made


def test_arbiter_is_not_written_while_peers_form_majority(world: World) -> None:
    writes = world.counts["arbiter writes"]
    world.run(200 * world.grant_ms)
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.holders(GROUPWARE) == [B], world.grant_ms)
    world.run(50 * world.grant_ms)
    assert world.holders(GROUPWARE) == [B]
    assert world.counts["arbiter writes"] == writes


def test_arbiter_outage_alarms_once_per_node_and_moves_nothing(world: World) -> None:
    told, done = len(world.notices), len(world.actions)
    world.arbiter.away = True
    world.run(600_000)
    assert [notice.kind for _, _, notice in world.notices[told:]] == [Kind.ARBITER_TROUBLE] * 2
    assert {start.action for _, _, start in world.actions[done:]} == {Action.CHECK}
    assert world.in_service(GROUPWARE) == [A]


def test_standby_reports_arbiter_outage_and_recovery_to_owner(world: World) -> None:
    def heard() -> bool:
        return world.node(A).state.peers[B].report.lacks_arbiter

    assert not heard()
    world.arbiter.away = True
    assert world.run_until(heard, within_ms=60_000)
    world.arbiter.away = False
    assert world.run_until(lambda: not heard(), within_ms=60_000)


def test_edited_arbiter_record_raises_alarm_and_keeps_owner(world: World) -> None:
    told, done = len(world.notices), len(world.actions)
    register = Register(hierarchy=GROUPWARE, term=99, owner=B)
    world.arbiter.first_store[GROUPWARE] = ArbiterRecord(register=register, term=99, candidate=B), "edited"
    world.run(100_000)
    (alarm,) = (notice for _, _, notice in world.notices[told:] if notice.severity is Severity.ALARM)
    assert fields(alarm, "contradicted")
    assert {start.action for _, _, start in world.actions[done:]} == {Action.CHECK}
    assert world.in_service(GROUPWARE) == [A]


FAST = Heartbeat(interval_ms=50, dead_after_ms=400)


@pytest.mark.parametrize("heartbeat", [Heartbeat(), FAST], ids=["balanced", "fast"])
def test_lone_owner_tolerates_short_arbiter_outage_then_self_fences(heartbeat: Heartbeat) -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True, heartbeat=heartbeat)
    other = next(node for node in (A, B) if [node] != world.holders(GROUPWARE))
    world.power_off(other)
    world.run(10_000)
    (owner,), writes = world.holders(GROUPWARE), world.counts["arbiter writes"]
    world.run(30_000)
    assert world.counts["arbiter writes"] - writes <= 10
    world.arbiter.away = True
    world.run(25_000)
    assert world.holders(GROUPWARE) == world.in_service(GROUPWARE) == [owner]
    world.run(10_000)
    assert world.fenced == [owner], "but not for ever"


@pytest.mark.parametrize("heartbeat", [Heartbeat(), FAST], ids=["balanced", "fast"])
def test_lone_owner_tolerates_slow_arbiter(heartbeat: Heartbeat) -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True, heartbeat=heartbeat)
    world.power_off(B)
    world.run(10_000)
    world.arbiter.min_latency_ms = 1_000
    world.run(300_000)
    assert world.in_service(GROUPWARE) == [A]


def test_takeover_completes_with_arbiter_that_responds_within_half_of_lease(world: World) -> None:
    world.arbiter.timeout_divisor, world.arbiter.min_latency_ms = 2, world.grant_ms // 5  # each way
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 5 * world.grant_ms)
    world.run(20 * world.grant_ms)
    assert world.in_service(GROUPWARE) == [B]


def test_extended_lease_is_shortened_when_peer_returns(world: World) -> None:
    world.power_off(B)
    world.run(20 * world.grant_ms)
    record, _ = world.arbiter.first_store[GROUPWARE]
    assert record is not None
    assert record.long
    world.boot(B)
    world.run(3 * world.grant_ms)
    record, _ = world.arbiter.first_store[GROUPWARE]
    assert record is not None
    assert not record.long
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 2 * world.grant_ms)


def test_extended_lease_does_not_delay_guardian_for_hung_agent(world: World) -> None:
    world.power_off(B)
    world.run(20 * world.grant_ms)
    world.pause(A, 20 * world.grant_ms)
    world.run(world.cluster.runs_ms + world.cluster.heartbeat.interval_ms)
    assert not world.machines[A].powered
    assert world.counts["resets by the guardian"] == 1


def test_self_fence_deadline_is_cleared_after_goodbye(world: World) -> None:
    """Peers stop granting after a goodbye, so an armed guardian would kill the resources left running by
    consent.
    """
    owner = world.node(A)
    assert owner.context.self_fence_deadline() < FOREVER
    world.stop(A)
    assert world.run_until(lambda: owner.state.said_goodbye, world.grant_ms)
    assert owner.context.self_fence_deadline() == FOREVER


def test_single_node_cluster_has_no_self_fence_deadline() -> None:
    made = running(nodes=(A,), quorum=Quorum.MAJORITY)
    assert made.node(A).context.self_fence_deadline() >= FOREVER


def test_takeover_from_lone_owner_waits_for_extended_lease(world: World) -> None:
    world.power_off(B)
    world.run(20 * world.grant_ms)
    world.power_off(A)
    world.boot(B)
    world.run(world.cluster.alone_ms)
    assert world.in_service(GROUPWARE) == []
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 2 * world.grant_ms)


def test_takeover_starts_once_lease_and_margin_expire(world: World) -> None:
    killed_at = world.now
    world.power_off(A)
    world.run(2 * world.grant_ms)
    bound_ms = world.grant_ms * 1.01 + world.cluster.takeover_margin_ms + 50
    assert start_times(world, Action.RESTORE, B)[0] - killed_at <= bound_ms


def test_returning_node_honours_longer_owner_timeout_from_arbiter(world: World) -> None:
    world.command(A, take_out_of_service())
    world.run(1_000)
    world.power_off(B)
    world.stop(A)
    world.run(1_000)
    file = world.cluster
    slower = replace(file.heartbeat, dead_after_ms=10 * file.heartbeat.dead_after_ms)
    world.machines[A].cluster = replace(file, heartbeat=slower)
    world.start(A)
    world.run(1_000)
    world.command(A, bring_in_service(A))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], 60_000)
    world.network.partition(A, B)
    world.boot(B)
    world.run(10 * slower.dead_after_ms)  # The invariant checkers verify that db-02 does not take over.
    assert world.holders(GROUPWARE) == [A]
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 2 * slower.dead_after_ms)


@pytest.mark.parametrize("dead_for_ms", [0, 1_500])
def test_restarted_owner_without_running_resources_waits_for_votes_without_reset(dead_for_ms: int) -> None:
    """Both agents were killed, and the arbiter's record still names the other node until its lease
    expires.
    """
    world = running(quorum=Quorum.MAJORITY, arbiter=True)
    world.power_off(A)
    assert world.run_until(lambda: world.holders(GROUPWARE) == [B], 10_000)
    world.boot(A)
    world.run(5_000)
    world.command(A, bring_in_service(A))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], 10_000)
    told = len(world.notices)
    world.crash(A)
    world.crash(B)
    world.machines[A].occupied.clear()  # The resources have died as well.
    world.machines[A].working.clear()
    world.run(dead_for_ms)
    world.start(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], 60_000)
    assert world.machines[A].powered
    since = [notice for _, _, notice in world.notices[told:]]
    assert Kind.OWNERSHIP_LOST in {notice.kind for notice in since}
    assert Severity.ALARM not in {notice.severity for notice in since}


def test_recent_arbiter_vote_barely_delays_takeover(world: World) -> None:
    """The candidate reads the arbiter's record as soon as the owner falls silent, not only after
    `dead_after`.
    """
    writes = world.counts["arbiter writes"]
    world.network.cut_one_way(B, A)
    world.run(world.grant_ms * 3 // 4)
    world.network.heal()
    world.run(world.grant_ms)
    assert world.counts["arbiter writes"] > writes
    assert world.in_service(GROUPWARE) == [A]
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], world.grant_ms * 3 // 2)


def test_late_peer_vote_does_not_delay_later_takeover() -> None:
    world = World(cluster(groupware(), quorum=Quorum.MAJORITY, arbiter=True))
    world.machines[B].persist_ms = world.grant_ms // 2
    world.start()
    assert world.run_until(lambda: world.holders(GROUPWARE) == [A], 60_000)
    world.run(world.grant_ms // 10)
    assert world.counts["arbiter writes"] > 0
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 5 * world.grant_ms)


def test_extended_lease_is_reset_after_switchover_during_arbiter_outage(world: World) -> None:
    """Otherwise the record would stay extended forever."""
    world.power_off(B)
    world.run(20 * world.grant_ms)
    world.arbiter.away = True
    world.boot(B)
    world.run(3 * world.grant_ms)
    world.command(A, bring_in_service(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 5_000)
    record, _ = world.arbiter.first_store[GROUPWARE]
    assert record is not None
    assert record.long
    world.arbiter.away = False
    world.run(world.cluster.alone_ms + 60_000)
    record, _ = world.arbiter.first_store[GROUPWARE]
    assert record is not None
    assert not record.long
    assert world.in_service(GROUPWARE) == [B]


def test_owner_restarts_hierarchy_after_losing_its_addresses_during_move(world: World) -> None:
    owner = world.machines[A]
    world.script.once(A, FS, Action.REMOVE, ScriptedResult(takes_ms=5_000))
    world.command(A, bring_in_service(B))
    world.network.partition(A, B)
    world.step(owner, owner.agent, AddressChecked(owner.clock(world.now), own=False))
    assert world.run_until(lambda: not world.in_service(GROUPWARE), within_ms=1_000)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=20_000)


def test_candidate_keeps_newer_register_written_during_its_campaign(world: World) -> None:
    """The register is a late write of the former owner, which the candidate's slow disk has not yet
    stored.
    """
    known = world.node(B).context.authority.register(GROUPWARE)
    newer = replace(known, revision=known.revision + 1, owner=None, previous=A)
    seat = world.node(B).state.quorum.seats[GROUPWARE]
    world.power_off(A)
    world.arbiter.min_latency_ms = 50
    assert world.run_until(lambda: seat.arbiter.asked_term, within_ms=10_000)
    world.arbiter.first_store[GROUPWARE] = (
        ArbiterRecord(register=newer, term=newer.term, candidate=None),
        "late",
    )
    world.machines[B].persist_ms = 5_000
    world.run(2_000)
    assert world.arbiter.first_store[GROUPWARE][0].register == newer
    world.machines[B].persist_ms = 1
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=30_000)


def test_hold_at_arbiter_survives_reboot_of_owner_with_full_disk(world: World) -> None:
    """After a reboot, the owner's own register has the same term and revision, but lacks the hold."""
    world.power_off(B)
    world.run(10_000)
    world.machines[A].disk_full = True
    world.command(A, take_out_of_service())
    world.run(20_000)
    assert world.arbiter.first_store[GROUPWARE][0].register.held
    for persist_ms in (60_000, 1):
        world.power_off(A)
        world.machines[A].disk_full, world.machines[A].persist_ms = False, persist_ms
        world.boot(A)
        world.run(20_000)
    world.run(120_000)
    assert world.arbiter.first_store[GROUPWARE][0].register.held
    assert world.in_service(GROUPWARE) == []
