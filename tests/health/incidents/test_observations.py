"""Tests that the incidents agree with the health state."""

import pytest
from msgspec.structs import replace

from agent.api.reports.evidence import Evidence
from agent.core.conditions import Condition
from agent.core.effects import Kind
from agent.health.health import with_health
from agent.health.incidents.observations import State, observe
from agent.notify.conditions import condition_view
from agent.notify.incident import Subject, Topic
from tests.api.example_reports import status
from tests.health.test_health import BALANCED, CASES, backends
from tests.health.verdict_cases import with_withheld_unit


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


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (Kind.COMMAND_UNFINISHED, State.UNEXPLAINED),
        (Kind.FORWARDING_UNANSWERED, State.UNEXPLAINED),
        (Kind.CLASS_LATE, State.OK),
    ],
)
def test_condition_under_which_a_service_may_be_down_opens_an_incident(kind: Kind, expected: State) -> None:
    view = condition_view(Condition(kind, "it", "the cause", "groupware"), "db-01")
    subject, own = (
        Subject("groupware", Topic.OUTAGE),
        replace(status(warnings=[view.text]), conditions=[view]),
    )
    assert observe(own, Evidence())[subject].state is expected
    on_peer = observe(status(), Evidence(conditions=[replace(view, node="db-02")]))[subject].state
    assert on_peer is (State.OK if expected is State.OK else State.PENDING)


@pytest.mark.parametrize(("state", "expected"), [("running", State.OFF), ("interrupted", State.UNEXPLAINED)])
def test_downtime_of_an_addition_opens_an_incident_only_if_it_is_interrupted(state, expected):
    assert (
        observe(with_withheld_unit(state), Evidence())[Subject("groupware", Topic.OUTAGE)].state is expected
    )
