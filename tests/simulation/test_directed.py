"""Tests that each directed scenario reaches its intended situation, and fails only with its mutant
applied.
"""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from agent.core.effects import Kind
from agent.core.events import HeartbeatHeard, MessageHeard
from agent.core.messages import VoteRecord, VoteRequest
from tests.simulation import directed, mutants
from tests.simulation.directed import CANDIDATE, GRANT_MS, MARGIN_MS, OWNER, SERVICE, VOTER, Heard, Scene


def test_restarted_voter_denies_vote_while_its_grant_is_valid() -> None:
    scene = directed.a_voter_restarts()
    former = scene.voter_heard[0].life
    assert [each for each in _asked(scene) if each.granted and each.life != former]
    assert scene.holders(SERVICE) == [CANDIDATE]


def test_drift_allowance_makes_fast_voter_outwait_slow_owner() -> None:
    scene = directed.clocks_run_apart()
    ended_at = max(each.granted_until for each in scene.voter_heard)
    # Without the drift allowance, the voter's promise would expire first.
    assert ended_at < scene.now < ended_at + GRANT_MS // 100


def test_heartbeat_without_echo_renews_voter_promise() -> None:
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


def test_only_preferred_node_campaigns_despite_shorter_peer_timeouts() -> None:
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
def test_directed_scenario_detects_its_mutant(name: str) -> None:
    found = mutants.find(name, seeds=())  # This also checks that the scenario passes without the mutant.
    assert found.startswith("schedule ")
    assert re.search(OTHERWISE.get(name, TWO_OWN_IT), found)


def _asked(scene: Scene) -> list[Heard]:
    """Return the vote requests that the voter received from the candidate."""
    return [
        each
        for each in scene.voter_heard
        if isinstance(each.event, MessageHeard)
        and each.event.peer == CANDIDATE
        and isinstance(each.event.message, VoteRequest)
    ]


def test_vote_is_withheld_until_longer_owner_timeout_is_persisted() -> None:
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
