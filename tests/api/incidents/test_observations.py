"""Tests that the incidents agree with the health state."""

from __future__ import annotations

import pytest

from agent.api.analysis.health import with_health
from agent.api.incidents.observations import State, observe
from agent.notify.incident import Subject, Topic
from tests.api.analysis.test_health import BALANCED, CASES, backends


@pytest.mark.parametrize("name", CASES)
def test_no_down_service_counts_as_well_and_no_healthy_one_pages(name: str) -> None:
    case = CASES[name]
    health = with_health(case.report, case.evidence).health
    assert health is not None
    for subject, seen in observe(case.report, case.evidence).items():
        if health.services[subject.service] == "healthy":
            assert seen.state in (State.OK, State.OFF, State.PENDING)
        if subject.topic is Topic.OUTAGE and health.services[subject.service] == "down":
            in_maintenance = any(view.maintenance for view in case.report.hierarchies)
            assert seen.state in (State.FAILED, State.UNEXPLAINED, State.PLANNED) or (
                in_maintenance and seen.state is State.OFF
            )


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        (("up", "down"), State.OK),
        (("drained",), State.PLANNED),
        (("drained", "down"), State.FAILED),
        ((), State.FAILED),
    ],
)
def test_balancer_without_backends_has_failed_unless_all_are_drained(
    states: tuple[str, ...], expected: State
) -> None:
    assert observe(BALANCED, backends(*states))[Subject("groupware", Topic.OUTAGE)].state is expected
