"""An example report of a drill."""

from agent.api.reports import DrilledHierarchy, DrillReport, PlanWanted
from tests.api.example_reports import move_plan, timeline


def drill_report() -> DrillReport:
    """Return the report of a switchover drill to db-02 that took longer than planned."""
    (planned,) = move_plan(PlanWanted(event="in-service", name="groupware")).hierarchies
    result = DrilledHierarchy(
        planned=planned,
        reached=True,
        text="groupware is in service on db-02",
        out_ms=590,
        timeline=timeline("switchover", ("remove ip-vip", 80), ("restore ip-vip", 510)),
    )
    return DrillReport(
        event="in-service",
        name="groupware",
        start_time=1_795_000_000.0,
        hierarchies=[result],
        client_out_ms=630,
        node="db-01",
        user="m.sato",
    )
