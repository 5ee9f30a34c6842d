"""Tests that a plan follows many hierarchies exactly, without evaluating each after every event."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, Tag
from agent.plan import outcome
from agent.plan.incidents import AgentStops, NodeLeaves, NodeLost, ResourceFailed
from tests.core.reference import A, chain, groupware, running
from tests.plan.test_simulation import predict_all

COUNT = 8


@pytest.fixture(scope="module")
def world():
    hierarchies = [
        replace(
            groupware(resources=chain(*(Tag(f"r{number}-{link}") for link in range(1 + number % 3)))),
            name=HierarchyId(f"h{number}"),
        )
        for number in range(COUNT)
    ]
    return running(*hierarchies, quorum=Quorum.MAJORITY, arbiter=True)


@pytest.mark.parametrize("incident", [NodeLost(A), NodeLeaves(A), AgentStops(A), ResourceFailed(Tag("r4-0"))])
def test_outcomes_equal_those_of_an_evaluation_after_every_event(world, incident, monkeypatch):
    def refresh_all(tracker):
        for item in tracker._outcomes:
            tracker.refresh(item)

    _, predicted = predict_all(world, incident)
    monkeypatch.setattr(outcome._OutcomeTracker, "update", refresh_all)
    assert predicted == predict_all(world, incident)[1]


def test_hierarchy_is_evaluated_only_when_its_resources_or_the_nodes_change(world, monkeypatch):
    monkeypatch.setattr(outcome, "_serving_node", evaluate := Mock(wraps=outcome._serving_node))
    _, predicted = predict_all(world, NodeLeaves(A))
    assert all(item.after not in {None, A} and item.downtime_ms for item in predicted)
    assert evaluate.call_count <= 12 * COUNT
