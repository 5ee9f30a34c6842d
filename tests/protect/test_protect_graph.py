"""Tests which units `kage protect` finds in systemd's graph, and how it orders them."""

from itertools import permutations

import pytest

from agent.guided.hosts import system
from agent.guided.steps import StepError
from agent.protect.inspection.graph import UnitGraph

DATABASE = "postgresql@15-main.service"
UNITS = {
    DATABASE: "PartOf=postgresql.service;RequiredBy=backup.service old.service multi-user.target",
    "postgresql.service": f"ConsistsOf={DATABASE};RequiredBy=app.service",
    "app.service": "After=postgresql.service app.socket;TriggeredBy=app.socket;BoundBy=worker.service",
    "app.socket": "Triggers=app.service",
    "worker.service": "BindsTo=app.service",
    "backup.service": "Type=oneshot;ActiveState=inactive;TriggeredBy=backup.timer;After=backup.timer",
    "backup.timer": "Triggers=backup.service",
    "old.service": "Type=oneshot;ActiveState=inactive",
    "cups.service": "Type=notify;TriggeredBy=cups.socket cups.path",
    "sweep.service": "Type=simple;TriggeredBy=sweep.path",
    "keys.service": "Requires=mariadb.service",
    "mariadb.service": "After=keys.service",
}
ORDER = [DATABASE, "app.socket", "app.service", "worker.service", "backup.timer"]


@pytest.fixture
def graph(monkeypatch: pytest.MonkeyPatch) -> UnitGraph:
    monkeypatch.setattr(system, "run", lambda *argv: UNITS[argv[-1]].replace(";", "\n"))
    return UnitGraph()


def test_database_brings_running_dependents_and_the_triggers_of_jobs(graph: UnitGraph) -> None:
    assert sorted(graph.expand([DATABASE], ())) == sorted(ORDER)


def test_managed_unit_is_not_added_again(graph: UnitGraph) -> None:
    assert list(graph.expand([DATABASE], ["app.service"])) == [DATABASE, "backup.timer"]


def test_job_is_replaced_by_its_timer_and_refused_without_one(graph: UnitGraph) -> None:
    assert list(graph.expand(["backup.service"], ())) == ["backup.timer"]
    with pytest.raises(StepError, match="does not keep running"):
        graph.expand(["old.service"], ())


def test_service_with_a_path_unit_is_a_job_unless_it_also_has_a_socket(graph: UnitGraph) -> None:
    assert graph.is_job("sweep.service")
    assert not graph.is_job("cups.service")


def test_order_does_not_depend_on_the_arguments(graph: UnitGraph) -> None:
    assert {tuple(graph.order(units)) for units in permutations(ORDER)} == {tuple(ORDER)}


def test_explicit_order_overrides_the_default_without_a_cycle(graph: UnitGraph) -> None:
    assert list(graph.order(["mariadb.service", "keys.service"])) == ["keys.service", "mariadb.service"]
