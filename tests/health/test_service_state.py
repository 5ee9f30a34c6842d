"""Tests of whether a hierarchy serves its clients, and of whether an interruption is planned."""

import pytest
from msgspec.structs import replace

from agent.api.reports import MoveView, ResourceView
from agent.health.service_state import (
    INTERRUPTED,
    SERVING,
    UNKNOWN,
    interrupts_service,
    is_planned,
    service_state,
)
from tests.health.verdict_cases import CASES


def chain(roles: str) -> list[ResourceView]:
    """Return resources that are tagged with their roles, and of which each depends on the next."""
    tags = roles.split()
    return [
        ResourceView(
            tag=tag,
            kit="generic",
            depends_on=tags[index + 1 : index + 2],
            nodes={},
            failover=tag in {"app", "address"},
            notify_only=tag == "reported",
            is_address=tag == "address",
        )
        for index, tag in enumerate(tags)
    ]


@pytest.mark.parametrize(
    ("roles", "failed", "expected"),
    [
        ("app address", "app", True),
        ("optional app", "optional", False),
        ("app optional", "optional", True),
        ("reported optional app", "optional", False),
        ("reported app", "reported", False),
        ("address app reported", "reported", False),
        ("address reported", "reported", True),
        ("reported", "reported", True),
        ("optional app", "deleted", True),
    ],
)
def test_failure_interrupts_service_only_if_clients_need_the_resource(
    roles: str, failed: str, expected: bool
) -> None:
    assert interrupts_service(chain(roles), [failed]) is expected


@pytest.mark.parametrize(
    ("name", "state", "planned"),
    [
        ("it is in maintenance", SERVING, False),
        ("an operator stopped it", INTERRUPTED, True),
        ("it is stopped for maintenance", INTERRUPTED, True),
        ("a switchover has released it", INTERRUPTED, True),
        ("a restart stops it", INTERRUPTED, True),
        ("its owner's agent was stopped", UNKNOWN, True),
        ("a failover stops it", INTERRUPTED, False),
        ("its owner is lost in maintenance", INTERRUPTED, False),
        ("too few voters are there", UNKNOWN, False),
    ],
)
def test_interruption_is_planned_only_without_a_failure(name: str, state: str, planned: bool) -> None:
    report = CASES[name].report
    (view,) = report.hierarchies
    assert (service_state(report, view), is_planned(report, view)) == (state, planned)


@pytest.mark.parametrize("name", ["it failed with nowhere to go", "it can't be stopped", "nobody can own it"])
def test_move_that_fails_is_no_longer_planned(name: str) -> None:
    report = CASES[name].report
    assert not is_planned(report, replace(report.hierarchies[0], move=MoveView(planned=True, to="db-01")))
