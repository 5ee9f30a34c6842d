"""What each schedule of `directed` is for really happens, and breaks nothing unless its rule is left out."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from agent.core.effects import Kind
from agent.core.events import HeartbeatHeard, MessageHeard
from agent.core.messages import VoteRecord, VoteRequest
from tests.simulation import directed, mutants
from tests.simulation.directed import CANDIDATE, GRANT_MS, MARGIN_MS, OWNER, SERVICE, VOTER, Heard, Scene


def test_a_voter_that_restarted_is_asked_in_vain_while_its_grant_counts() -> None:
    scene = directed.a_voter_restarts()
    former = scene.voter_heard[0].life
    assert [each for each in _asked(scene) if each.granted and each.life != former]
    assert scene.holders(SERVICE) == [CANDIDATE]


def test_a_slow_owner_ends_before_its_fast_voter_is_free_and_by_less_than_the_allowance() -> None:
    scene = directed.clocks_run_apart()
    ended_at = max(each.granted_until for each in scene.voter_heard)
    assert ended_at < scene.now < ended_at + GRANT_MS // 100  # so without it the voter were free first


def test_a_heartbeat_that_echoes_nothing_binds_as_its_answer_is_counted() -> None:
    scene = directed.a_new_life_is_heard_once()
    heard = [
        (each.at, each.event)
        for each in scene.voter_heard
        if isinstance(each.event, HeartbeatHeard) and each.event.peer == OWNER
    ]
    former = heard[0][1].incarnation
    assert {event.answers for _, event in heard if event.incarnation != former} == {None}
    last_of_former = max(at for at, event in heard if event.incarnation == former)
    free_but_for_the_new_life = last_of_former + (GRANT_MS + MARGIN_MS) * 1.01 + 2
    assert [each for each in _asked(scene) if each.granted and each.at > free_but_for_the_new_life]
    assert scene.holders(SERVICE) == [CANDIDATE]


def test_only_the_first_node_asks_for_votes_at_first_though_the_others_count_half_as_long() -> None:
    scene = Scene({}, CANDIDATE, VOTER)
    assert {node for _, node, each in scene.notices if each.kind is Kind.OWNERSHIP_SOUGHT} == {OWNER}


TWO_OWN_IT = rf"\(1\) {SERVICE} is owned by \['{OWNER}', '{CANDIDATE}'\]"
OTHERWISE = {
    "a_voter_votes_twice_in_a_term": rf"\(2b\) .* while it may run on .*{OWNER}",
    "maintenance_outranks_authority": rf"\(2b\) .* while it may run on .*{OWNER}",
    "a_promise_passes_to_the_next_machine": rf"\(2b\) .* while it may run on .*{OWNER}",
    "a_change_follows_the_one_before_at_once": rf"\(2b\) .* while it may run on .*{OWNER}",
    "a_new_machine_inherits_no_promise": rf"\(1\) {SERVICE} is owned by \['{OWNER}', '{OWNER}'\]",
    "a_new_voter_doesnt_wait_for_the_arbiter": rf"\(1\) {SERVICE} is owned by .*'{CANDIDATE}'",
    "a_guardian_waits_as_long_as_the_vote": rf"\(2b\) .* while it may run on .*{OWNER}",
    "what_ran_before_came_up_with_the_machine": rf"\(2b\) .* while it may run on .*{OWNER}",
    "a_remove_that_began_is_as_good_as_done": rf"\(2b\) .* while it may run on .*{OWNER}",
    "a_service_begins_on_any_grant": rf"\(2b\) .* while it may run on .*{CANDIDATE}",
    "what_was_left_running_waits_for_grants": "a healthy owner was reset",
    "a_guardian_always_has_an_earlier_instant": rf"\(2b\) .* while it may run on .*{OWNER}",
    "whatever_was_left_running_was_agreed": rf"\(2b\) .* while it may run on .*{OWNER}",
    "a_long_vote_is_asked_for_whoever_can_read_it": f"{CANDIDATE} doesn't own it",
    "an_owner_votes_while_it_owns": rf"on {OWNER}: \(5\) claimed .* there is .*candidate='{CANDIDATE}'",
    "an_owner_may_go": rf"{SERVICE} runs on \[\]",
    "a_moments_lead_is_enough": rf"\(r\) {SERVICE} goes to {CANDIDATE}, which didn't reach more",
    "a_break_is_none": rf"\(r\) {SERVICE} goes to {CANDIDATE}, which didn't reach more",
    "what_isnt_known_is_nothing": rf"\(r\) {SERVICE} goes to {CANDIDATE}, which didn't reach more",
    "it_comes_back_at_once": rf"\(s\) {SERVICE} goes to {CANDIDATE} too soon",
}


@pytest.mark.parametrize("name", mutants.SCHEDULES)
def test_without_the_rule_two_run_it_or_nobody(name: str) -> None:
    found = mutants.find(name, seeds=())  # and with the rule nothing is violated
    assert found.startswith("schedule ")
    assert re.search(OTHERWISE.get(name, TWO_OWN_IT), found)


def _asked(scene: Scene) -> list[Heard]:
    """When the candidate asked the voter."""
    return [
        each
        for each in scene.voter_heard
        if isinstance(each.event, MessageHeard)
        and each.event.peer == CANDIDATE
        and isinstance(each.event.message, VoteRequest)
    ]


def test_a_vote_for_whoever_runs_longer_is_told_again_once_that_is_on_disk() -> None:
    scene = Scene()
    machine = scene.machines[VOTER]
    agent = machine.agent
    assert agent is not None
    last = next(each.event for each in reversed(scene.voter_heard) if isinstance(each.event, HeartbeatHeard))
    longer_ms = last.runs_ms + GRANT_MS
    heard = replace(last, at=machine.clock(scene.now), peer=OWNER, answers=None, runs_ms=longer_ms)

    def told() -> VoteRecord | None:
        assert agent.report is not None
        (hierarchy,) = agent.report.hierarchies
        return hierarchy.stance.vote if hierarchy.stance is not None else None

    assert told() is not None
    scene.step(machine, agent, heard)
    assert told() is None
    scene.run(2)
    assert told() is not None
    assert [each.runs_ms for each in machine.disk.spoken if each.peer == OWNER] == [longer_ms]
