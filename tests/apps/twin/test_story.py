"""Tests that a story detects each way in which a cluster can be worse than its twin."""

import re
from dataclasses import replace

import pytest

from tests.apps.catalogue import REDIS
from tests.apps.site import OWNER, TWIN, TWIN_ADDRESS, VIP, Result, StepError
from tests.apps.twin import story
from tests.apps.twin.events import EVENTS, choose_story
from tests.apps.twin.sides import Service
from tests.apps.twin.traffic import Exchange
from tests.apps.twin.workloads import Workload

WORKLOAD = Workload(application=replace(REDIS, write="write", read="read"), directory="/data")
ANSWERED = Result(0, "")
REFUSED = Result(1, "refused")


class FakeServer:
    """A server in memory, on which any event causes `fault`."""

    def __init__(self, fault):
        self._fault = fault
        self._active_fault = ""
        self._values = []

    def run(self, script):
        if script.endswith("; read"):
            return Result(0, " ".join(self._values[1:] if self._active_fault == "loses" else self._values))
        if script.endswith("; write"):
            if self._active_fault == "refuses":
                return REFUSED
            self._values += re.findall(r"value\d+x", script)
            return ANSWERED
        if "InvocationID" in script:
            return Result(0, str(self._active_fault == "restarts"))
        self._active_fault = self._fault
        return REFUSED if self._fault == "rejects" else ANSWERED


class FakeHosts:
    def __init__(self, twin_fault, cluster_fault):
        self._twin = FakeServer(twin_fault)
        self._cluster = FakeServer(cluster_fault)

    def run(self, node, script, _timeout_s=0):
        return (self._twin if node == TWIN or TWIN_ADDRESS in script else self._cluster).run(script)

    def address_holder(self, _address):
        return OWNER

    def note(self, text):
        print(text)


@pytest.mark.parametrize(
    ("event", "twin_fault", "cluster_fault", "expected"),
    [
        ("rotate-logs", "", "", ""),
        ("rotate-logs", "", "refuses", "requests failed"),
        ("rotate-logs", "", "restarts", "has restarted"),
        ("rotate-logs", "restarts", "restarts", ""),
        ("restart", "", "refuses", "requests failed"),
        ("restart", "", "rejects", "exited with 1"),
        ("restart", "", "loses", "1 writes were lost"),
        ("restart", "loses", "loses", ""),
    ],
)
def test_story_reports_only_faults_that_the_twin_lacks(
    monkeypatch, event, twin_fault, cluster_fault, expected
):
    monkeypatch.setattr(story, "AFTERMATH_S", 0)
    comparison = story.Story(FakeHosts(twin_fault, cluster_fault), [Service("app", WORKLOAD, VIP)], print)
    comparison.run([(event, 0)])
    (outcome,) = comparison.outcomes
    assert len(outcome.faults) == bool(expected)
    assert expected in str(outcome)


def test_outcome_ignores_requests_in_an_interruption_and_those_that_the_twin_fails():
    outcome = story.Outcome("restart", "app")
    exchanges = [
        Exchange(1, ANSWERED, REFUSED),
        Exchange(2, REFUSED, REFUSED),
        Exchange(3, ANSWERED, ANSWERED),
    ]
    outcome.count(exchanges, since_s=2)
    assert (outcome.answered, outcome.twin_failed, outcome.faults) == (1, 1, [])


def test_outcome_rejects_a_twin_that_answers_nothing():
    with pytest.raises(StepError, match="answered no request"):
        story.Outcome("peak", "app").count([Exchange(1, REFUSED, REFUSED)], since_s=0)


def test_part_of_a_story_keeps_its_order_and_durations():
    whole = choose_story(1, EVENTS)
    assert choose_story(1, sorted(name for name, _ in whole[::2])) == whole[::2]
    assert choose_story(2, EVENTS) != whole
