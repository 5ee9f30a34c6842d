"""Two nodes and an arbiter, the recommended set-up: when its vote counts, and what its absence means."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Quorum
from agent.core.events import Addressed
from agent.core.ids import FOREVER
from agent.core.messages import ArbiterRecord, Register
from agent.core.model import Heartbeat
from tests.core.reference import FS, GROUPWARE, A, B, bring, cluster, groupware, running, take_out
from tests.core.seen import starts
from tests.simulated.script import Turn
from tests.simulated.world import World
from tests.support.messages import fields


@pytest.fixture
def world() -> World:
    """In service on db-01, for a while."""
    made = running(quorum=Quorum.MAJORITY, arbiter=True)
    made.run(10 * made.grant_ms)
    assert made.holders(GROUPWARE) == [A]
    return made


def test_while_peers_grant_enough_it_is_not_written_not_even_by_a_switchover(world: World) -> None:
    writes = world.counts["arbiter writes"]
    world.run(200 * world.grant_ms)
    world.command(A, bring(B))
    assert world.run_until(lambda: world.holders(GROUPWARE) == [B], world.grant_ms)
    world.run(50 * world.grant_ms)
    assert world.holders(GROUPWARE) == [B]
    assert world.counts["arbiter writes"] == writes


def test_while_it_is_away_that_is_told_once_and_nothing_moves(world: World) -> None:
    told, done = len(world.notices), len(world.actions)
    world.arbiter.away = True
    world.run(600_000)
    assert [notice.kind for _, _, notice in world.notices[told:]] == [Kind.ARBITER_TROUBLE] * 2
    assert {start.action for _, _, start in world.actions[done:]} == {Action.CHECK}
    assert world.in_service(GROUPWARE) == [A]


def test_the_owner_hears_for_how_long_its_standby_lacks_the_arbiter(world: World) -> None:
    def heard() -> bool:
        return world.node(A).state.peers[B].report.lacks_arbiter

    assert not heard()
    world.arbiter.away = True
    assert world.run_until(heard, within_ms=60_000)
    world.arbiter.away = False
    assert world.run_until(lambda: not heard(), within_ms=60_000)


def test_a_record_that_somebody_edited_is_an_alarm_and_demotes_nobody(world: World) -> None:
    told, done = len(world.notices), len(world.actions)
    register = Register(hierarchy=GROUPWARE, term=99, owner=B)
    world.arbiter.held[GROUPWARE] = ArbiterRecord(register=register, term=99, candidate=B), "edited"
    world.run(100_000)
    (alarm,) = (notice for _, _, notice in world.notices[told:] if notice.severity is Severity.ALARM)
    assert fields(alarm, "contradicted")
    assert {start.action for _, _, start in world.actions[done:]} == {Action.CHECK}
    assert world.in_service(GROUPWARE) == [A]


FAST = Heartbeat(interval_ms=50, dead_after_ms=400)


@pytest.mark.parametrize("heartbeat", [Heartbeat(), FAST], ids=["balanced", "fast"])
def test_an_owner_whose_peer_is_off_bears_a_silent_arbiter(heartbeat: Heartbeat) -> None:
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
def test_an_owner_whose_peer_is_off_bears_slow_answers_for_long(heartbeat: Heartbeat) -> None:
    world = running(quorum=Quorum.MAJORITY, arbiter=True, heartbeat=heartbeat)
    world.power_off(B)
    world.run(10_000)
    world.arbiter.least_ms = 1_000
    world.run(300_000)
    assert world.in_service(GROUPWARE) == [A]


def test_once_its_peer_is_back_an_owner_is_followed_as_soon_as_ever(world: World) -> None:
    world.power_off(B)
    world.run(20 * world.grant_ms)
    record, _ = world.arbiter.held[GROUPWARE]
    assert record is not None
    assert record.long
    world.boot(B)
    world.run(3 * world.grant_ms)
    record, _ = world.arbiter.held[GROUPWARE]
    assert record is not None
    assert not record.long
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 2 * world.grant_ms)


def test_an_agent_that_hangs_while_it_is_alone_is_noticed_as_soon_as_ever(world: World) -> None:
    world.power_off(B)
    world.run(20 * world.grant_ms)
    world.pause(A, 20 * world.grant_ms)
    world.run(world.cluster.runs_ms + world.cluster.heartbeat.interval_ms)
    assert not world.machines[A].powered
    assert world.counts["resets by the guardian"] == 1


def test_nothing_guards_an_agent_that_has_said_goodbye_and_waits_for_its_actions(world: World) -> None:
    """Peers grant it no more, so a guardian would end what it was agreed to leave running."""
    owner = world.node(A)
    assert owner.parts.harmless_by() < FOREVER
    world.stop(A)
    assert world.run_until(lambda: owner.state.said_goodbye, world.grant_ms)
    assert owner.parts.harmless_by() == FOREVER


def test_a_cluster_of_one_node_needs_no_renewal() -> None:
    made = running(nodes=(A,), quorum=Quorum.MAJORITY)
    assert made.node(A).parts.harmless_by() >= FOREVER


def test_an_owner_that_dies_while_it_is_alone_is_followed_after_the_long_time(world: World) -> None:
    world.power_off(B)
    world.run(20 * world.grant_ms)
    world.power_off(A)
    world.boot(B)
    world.run(world.cluster.alone_ms)
    assert world.in_service(GROUPWARE) == []
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 2 * world.grant_ms)


def test_a_killed_owner_is_followed_as_soon_as_its_time_and_the_margin_are_over(world: World) -> None:
    killed_at = world.now
    world.power_off(A)
    world.run(2 * world.grant_ms)
    bound_ms = world.grant_ms * 1.01 + world.cluster.takeover_margin_ms + 50
    assert starts(world, Action.RESTORE, B)[0] - killed_at <= bound_ms


def test_a_node_that_was_off_when_the_owners_times_became_longer_waits_for_as_long(world: World) -> None:
    world.command(A, take_out())
    world.run(1_000)
    world.power_off(B)
    world.stop(A)
    world.run(1_000)
    file = world.cluster
    slower = replace(file.heartbeat, dead_after_ms=10 * file.heartbeat.dead_after_ms)
    world.machines[A].cluster = replace(file, heartbeat=slower)
    world.start(A)
    world.run(1_000)
    world.command(A, bring(A))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], 60_000)
    world.network.part(A, B)
    world.boot(B)
    world.run(10 * slower.dead_after_ms)  # the rules look on
    assert world.holders(GROUPWARE) == [A]
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 2 * slower.dead_after_ms)


@pytest.mark.parametrize("dead_for_ms", [0, 1_500])
def test_a_node_without_votes_and_with_nothing_left_in_service_waits_for_them(dead_for_ms: int) -> None:
    """Both agents were killed, and the arbiter's record names the other node: that ends a while later."""
    world = running(quorum=Quorum.MAJORITY, arbiter=True)
    world.power_off(A)
    assert world.run_until(lambda: world.holders(GROUPWARE) == [B], 10_000)
    world.boot(A)
    world.run(5_000)
    world.command(A, bring(A))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], 10_000)
    told = len(world.notices)
    world.crash(A)
    world.crash(B)
    world.machines[A].occupied.clear()  # what ran there has died as well
    world.machines[A].working.clear()
    world.run(dead_for_ms)
    world.start(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], 60_000)
    assert world.machines[A].powered
    since = [notice for _, _, notice in world.notices[told:]]
    assert Kind.OWNERSHIP_LOST in {notice.kind for notice in since}
    assert Severity.ALARM not in {notice.severity for notice in since}


def test_an_owner_that_needed_the_arbiter_a_moment_ago_is_followed_little_later(world: World) -> None:
    """The candidate learns of that vote while the owner's silence is short, not once it is long enough."""
    writes = world.counts["arbiter writes"]
    world.network.silence(B, A)
    world.run(world.grant_ms * 3 // 4)
    world.network.heal()
    world.run(world.grant_ms)
    assert world.counts["arbiter writes"] > writes
    assert world.in_service(GROUPWARE) == [A]
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], world.grant_ms * 3 // 2)


def test_an_owner_whose_peers_vote_is_late_is_followed_as_soon_as_ever() -> None:
    world = World(cluster(groupware(), quorum=Quorum.MAJORITY, arbiter=True))
    world.machines[B].persist_ms = world.grant_ms // 2
    world.start()
    assert world.run_until(lambda: world.holders(GROUPWARE) == [A], 60_000)
    world.run(world.grant_ms // 10)
    assert world.counts["arbiter writes"] > 0
    world.power_off(A)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 5 * world.grant_ms)


def test_a_long_vote_is_over_though_its_holder_handed_over_while_the_arbiter_was_silent(world: World) -> None:
    """Else it would stay as it is for ever, in a format that the first release can't read."""
    world.power_off(B)
    world.run(20 * world.grant_ms)
    world.arbiter.away = True
    world.boot(B)
    world.run(3 * world.grant_ms)
    world.command(A, bring(B))
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], 5_000)
    record, _ = world.arbiter.held[GROUPWARE]
    assert record is not None
    assert record.long
    world.arbiter.away = False
    world.run(world.cluster.alone_ms + 60_000)
    record, _ = world.arbiter.held[GROUPWARE]
    assert record is not None
    assert not record.long
    assert world.in_service(GROUPWARE) == [B]


def test_an_owner_that_loses_its_addresses_during_a_move_starts_it_again(world: World) -> None:
    owner = world.machines[A]
    world.script.once(A, FS, Action.REMOVE, Turn(takes_ms=5_000))
    world.command(A, bring(B))
    world.network.part(A, B)
    world.step(owner, owner.agent, Addressed(owner.clock(world.now), own=False))
    assert world.run_until(lambda: not world.in_service(GROUPWARE), within_ms=1_000)
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [A], within_ms=20_000)


def test_a_candidate_leaves_there_a_register_that_came_while_it_asked(world: World) -> None:
    """A late write of the former owner's; the candidate's disk takes long to hold it."""
    known = world.node(B).parts.authority.register(GROUPWARE)
    newer = replace(known, revision=known.revision + 1, owner=None, previous=A)
    seat = world.node(B).state.quorum.seats[GROUPWARE]
    world.power_off(A)
    world.arbiter.least_ms = 50
    assert world.run_until(lambda: seat.arbiter.asked_term, within_ms=10_000)
    world.arbiter.held[GROUPWARE] = ArbiterRecord(register=newer, term=newer.term, candidate=None), "late"
    world.machines[B].persist_ms = 5_000
    world.run(2_000)
    assert world.arbiter.held[GROUPWARE][0].register == newer
    world.machines[B].persist_ms = 1
    assert world.run_until(lambda: world.in_service(GROUPWARE) == [B], within_ms=30_000)


def test_a_hold_stays_there_that_the_owners_full_disk_did_not_take(world: World) -> None:
    """After a reboot the owner's own register has the same term and revision, without the hold."""
    world.power_off(B)
    world.run(10_000)
    world.machines[A].disk_full = True
    world.command(A, take_out())
    world.run(20_000)
    assert world.arbiter.held[GROUPWARE][0].register.held
    for persist_ms in (60_000, 1):
        world.power_off(A)
        world.machines[A].disk_full, world.machines[A].persist_ms = False, persist_ms
        world.boot(A)
        world.run(20_000)
    world.run(120_000)
    assert world.arbiter.held[GROUPWARE][0].register.held
    assert world.in_service(GROUPWARE) == []
