"""Tests for the availability report, which derives a hierarchy's outages from the events of both nodes."""

import asyncio
from collections.abc import Sequence

import pytest

from agent.api.reports import AvailabilityView, EventView, ResourceView
from agent.health.history.agent_runs import find_runs
from agent.health.history.availability import availability
from agent.system.timeslice import run_in_slices

A, B = "db-01", "db-02"
RESOURCES = [
    ResourceView(tag="batch", kit="generic", depends_on=["web"], nodes={}, failover=False),
    ResourceView(tag="web", kit="generic", depends_on=[], nodes={}),
]
DAY_S = 86_400.0
UPTIME_S = 50_000.0  # The uptime of each host at the start of the reported period.


def make_event(node: str, at: float, kind: str, text: str = "", **more: object) -> EventView:
    """Return an event at `at` seconds. The event belongs to the hierarchy `app` unless it concerns an agent
    or a peer.
    """
    severity = "alarm" if kind == "resource-failed" else "info"
    facts: dict[str, object] = {"at_ms": int((UPTIME_S + at) * 1_000), "severity": severity}
    if not kind.startswith(("agent", "peer")):
        facts["hierarchy"] = "app"
    return EventView(
        id=int(at * 1_000) + 1, time=at, node=node, kind=kind, text=text or kind, **(facts | more)
    )  # type: ignore[arg-type]


def agent_started(node: str, at: float, silent_s: float | None = None, *, booted: bool = False) -> EventView:
    took_ms = None if silent_s is None else int(silent_s * 1_000)
    at_ms = 20_000 if booted else int((UPTIME_S + at) * 1_000)
    return make_event(node, at, "agent-started", took_ms=took_ms, at_ms=at_ms)


def compute_availability(*events: EventView, silent: str = "", since: float = 0.0) -> AvailabilityView:
    by_node = {node: [each for each in events if each.node == node] for node in (A, B)}
    runs = asyncio.run(run_in_slices(find_runs(by_node, {silent})))
    return availability("app", runs, since=since, until=DAY_S, tags=["lb"], resources=RESOURCES)


def spans(view: AvailabilityView) -> list[tuple[float, float, str]]:
    return [(each.since_time, round(each.length_s, 3), each.kind) for each in view.spans]


RUNNING = (agent_started(A, 0), agent_started(B, 0), make_event(A, 0, "in-service"))


def test_day_without_events_is_fully_available() -> None:
    view = compute_availability(*RUNNING)
    assert (view.percent, view.in_service_s, view.spans) == (100.0, DAY_S, [])


def test_failover_outage_starts_at_last_heartbeat_of_owner() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(B, 1_002, "peer-lost", "silent on every comm path for 2000 ms", peer=A, took_ms=2_000),
        make_event(B, 1_002.3, "in-service"),
        # The events of the last 5 s before the crash did not reach the disk.
        agent_started(A, 1_500, 495, booted=True),
        make_event(B, 1_500, "peer-alive", peer=A),
    )
    assert spans(view) == [(1_000, 2.3, "failure")]
    assert view.spans[0].why == "db-01: silent on every comm path for 2000 ms"
    assert view.percent == pytest.approx(100 * (1 - 2.3 / DAY_S))


def test_lost_owner_without_takeover_is_ongoing_outage() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(B, 1_002, "peer-lost", peer=A, took_ms=2_000),
        silent=A,
    )
    assert spans(view) == [(1_000, DAY_S - 1_000, "failure")]
    assert view.spans[0].until_time is None


def test_switchover_counts_as_planned_downtime() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "move-begun", "moving it to db-02: an operator wants it"),
        make_event(A, 100.3, "out-of-service"),
        make_event(B, 100.5, "in-service"),
    )
    assert spans(view) == [(100, 0.5, "planned")]
    assert view.failure_s == 0


def test_local_recovery_is_outage_with_failure_reason() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "resource-failed", "quick-check exited with 1", tag="db"),
        make_event(A, 101, "resource-failed", "quick-check exited with 1", tag="web"),
        make_event(A, 104, "resource-recovered", tag="db"),
        make_event(A, 105, "resource-recovered", tag="web"),
    )
    assert spans(view) == [(100, 5, "failure")]
    assert view.spans[0].why == "db: quick-check exited with 1"


def test_outage_ends_when_operator_has_restarted_failed_resource() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "resource-failed", "gone", tag="db"),
        make_event(A, 110, "action-finished", tag="db", action="remove", outcome="ok"),
        make_event(A, 120, "action-finished", tag="db", action="restore", outcome="failed"),
        make_event(A, 125, "action-finished", tag="web", action="restore", outcome="ok"),
        make_event(A, 130, "action-finished", tag="db", action="restore", outcome="ok"),
    )
    assert spans(view) == [(100, 30, "failure")]


def test_outage_ending_after_report_period_is_clipped_and_has_end_time() -> None:
    failed = make_event(A, DAY_S - 60, "resource-failed", "gone", tag="db")
    (span,) = compute_availability(
        *RUNNING, failed, make_event(A, DAY_S + 100, "resource-recovered", tag="db")
    ).spans
    assert (span.length_s, span.until_time) == (60, DAY_S + 100)


def test_resource_failure_during_maintenance_counts_as_planned() -> None:
    stopped = make_event(A, 100, "resource-failed", "quick-check exited with 1", tag="db", severity="info")
    view = compute_availability(*RUNNING, stopped, make_event(A, 104, "resource-recovered", tag="db"))
    assert spans(view) == [(100, 4, "planned")]


def test_resource_failure_and_its_failover_are_one_outage() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "resource-failed", "it is gone", tag="db"),
        make_event(A, 103, "failover-begun"),
        make_event(A, 104, "out-of-service"),
        make_event(B, 106, "in-service"),
        agent_started(A, 5_000, 10, booted=True),
    )
    assert [(*each, view.spans[0].why) for each in spans(view)] == [(100, 6, "failure", "db: it is gone")]


def test_period_without_any_running_agent_is_unknown() -> None:
    view = compute_availability(
        *RUNNING,
        agent_started(A, 7_000, 3_000, booted=True),
        agent_started(B, 7_001, 3_000, booted=True),
        make_event(A, 7_010, "in-service"),
    )
    assert spans(view) == [(4_000, 3_000, "unknown"), (7_000, 10, "failure")]
    assert view.percent == pytest.approx(100 * (1 - 10 / (DAY_S - 3_000)))


def test_time_before_an_agent_start_without_a_known_downtime_is_unknown() -> None:
    view = compute_availability(
        *RUNNING, make_event(A, 50, "command"), agent_started(A, 900), agent_started(B, 900)
    )
    assert spans(view)[0] == (50, 850, "unknown")


def finished(at: float, action: str, tag: str, took_s: float = 0.0) -> EventView:
    return make_event(
        A, at, "action-finished", tag=tag, action=action, outcome="ok", took_ms=int(took_s * 1_000)
    )


@pytest.mark.parametrize(
    ("tag", "expected"), [("web", [(100, 13, "planned")]), ("batch", []), ("deleted", [])]
)
def test_restart_of_a_needed_resource_is_planned_downtime(tag: str, expected: object) -> None:
    view = compute_availability(*RUNNING, finished(101, "remove", tag, 1), finished(113, "restore", tag, 12))
    assert spans(view) == expected


def test_removal_in_an_unannounced_stop_is_a_failure() -> None:
    stop = finished(102, "remove", "web", 1), make_event(A, 103, "out-of-service", took_ms=3_000)
    assert spans(compute_availability(*RUNNING, *stop, make_event(B, 105, "in-service"))) == [
        (100, 5, "failure")
    ]


def test_outage_continues_if_the_next_resource_fails_to_start() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "move-begun"),
        make_event(A, 100, "out-of-service"),
        make_event(A, 101, "resource-failed", tag="db"),
        finished(200, "restore", "db"),
        make_event(A, 210, "resource-failed", tag="web"),
    )
    assert spans(view) == [(100, 1, "planned"), (101, DAY_S - 101, "failure")]


@pytest.mark.parametrize(("gap_s", "count"), [(0.2, 1), (5, 2)])
def test_outage_continues_only_if_the_next_failure_follows_the_repair_at_once(
    gap_s: float, count: int
) -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "resource-failed", tag="db"),
        make_event(A, 200, "resource-recovered", tag="db"),
        make_event(A, 200 + gap_s, "resource-failed", tag="web"),
    )
    assert [span.kind for span in view.spans] == ["failure"] * count


def test_agent_restart_is_unknown_only_until_adoption() -> None:
    view = compute_availability(
        *RUNNING, agent_started(A, 101, 1), make_event(A, 102, "adopted"), make_event(A, 102, "in-service")
    )
    assert spans(view) == [(100, 2, "unknown")]


def test_period_after_owner_agent_stops_cleanly_is_unknown() -> None:
    left = make_event(B, 100, "peer-left", "its agent was stopped cleanly; what runs there continues", peer=A)
    assert spans(compute_availability(*RUNNING, left, silent=A)) == [(100, DAY_S - 100, "unknown")]
    view = compute_availability(*RUNNING, left, agent_started(A, 200, 100), make_event(A, 201, "adopted"))
    assert spans(view) == [(100, 101, "unknown")]


def test_standby_loss_and_restart_are_not_outages() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "peer-lost", peer=B, took_ms=2_000),
        agent_started(B, 300, 200, booted=True),
        agent_started(B, 400, 1),
        make_event(A, 500, "resource-failed", "gone", tag="db"),
        make_event(A, 501, "resource-recovered", tag="db"),
    )
    assert spans(view) == [(500, 1, "failure")]


def test_network_partition_without_failover_is_not_outage() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(B, 102, "peer-lost", peer=A, took_ms=2_000),
        make_event(B, 150, "peer-alive", peer=A),
    )
    assert view.spans == []


def test_period_before_first_event_is_unknown() -> None:
    events = (make_event(A, 500, "in-service"), agent_started(B, 100))
    assert spans(compute_availability(*events)) == [(0, 500, "unknown")]
    assert spans(compute_availability()) == [(0, DAY_S, "unknown")]
    assert compute_availability().percent is None


def test_operator_stop_turns_failure_outage_into_planned_downtime() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "resource-failed", "gone", tag="db"),
        make_event(A, 160, "move-begun", "taking it out of service: an operator wants it"),
        make_event(A, 161, "out-of-service"),
        make_event(A, 300, "in-service"),
    )
    assert spans(view) == [(100, 60, "failure"), (160, 140, "planned")]


def test_outage_is_clipped_to_requested_period() -> None:
    events: Sequence[EventView] = (
        *RUNNING,
        make_event(A, 100, "move-begun"),
        make_event(B, 200, "in-service"),
    )
    view = compute_availability(*events, since=150)
    assert spans(view) == [(150, 50, "planned")]
    assert view.in_service_s == DAY_S - 200


def test_time_before_first_start_is_not_outage() -> None:
    view = compute_availability(agent_started(A, 0), agent_started(B, 0), make_event(A, 40, "in-service"))
    assert (spans(view), view.percent) == ([(0, 40, "unknown")], 100.0)


def test_time_before_hierarchy_was_added_to_running_cluster_is_not_outage() -> None:
    view = compute_availability(
        agent_started(A, 0, 30, booted=True),
        agent_started(B, 0, 30, booted=True),
        make_event(A, 900, "ownership-sought", reason="first-start"),
        make_event(A, 905, "in-service"),
    )
    assert (spans(view), view.percent) == ([(0, 905, "unknown")], 100.0)


def pool_event(at: float, kind: str, pool: str, tag: str = "lb") -> EventView:
    return make_event(A, at, kind, f"{pool} is {kind.removeprefix('pool-')}", hierarchy=None, tag=tag)


def test_outage_lasts_while_any_pool_of_the_load_balancer_has_no_backend() -> None:
    view = compute_availability(
        *RUNNING,
        pool_event(50, "pool-down", "other", tag="another-lb"),
        pool_event(100, "pool-down", "shop"),
        pool_event(110, "pool-down", "images"),
        pool_event(120, "pool-up", "images"),
        pool_event(160, "pool-up", "shop"),
    )
    assert spans(view) == [(100, 60, "failure")]
    assert view.spans[0].why == "shop is down"


def test_backend_outage_ends_with_move_unless_new_owner_reports_it() -> None:
    view = compute_availability(
        *RUNNING,
        pool_event(100, "pool-down", "shop"),
        make_event(A, 130, "failover-begun"),
        make_event(B, 135, "in-service"),
        make_event(B, 500, "move-begun"),
        make_event(A, 501, "in-service"),
    )
    assert spans(view) == [(100, 35, "failure"), (500, 1, "planned")]


def test_failure_of_optional_resource_neither_starts_nor_prolongs_an_outage() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "resource-failed", tag="batch"),
        make_event(A, 200, "resource-failed", tag="web"),
        make_event(A, 230, "resource-recovered", tag="web"),
    )
    assert spans(view) == [(200, 30, "failure")]


def test_start_without_optional_resource_begins_a_period_of_service() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 100, "move-begun"),
        make_event(B, 102, "action-finished", tag="web", action="restore", outcome="ok"),
        make_event(B, 103, "resource-failed", tag="batch"),
    )
    assert (spans(view), view.spans[0].node) == ([(100, 3, "planned")], A)
    assert [(period.node, period.since_time, period.until_time) for period in view.periods] == [
        (A, 0, 100),
        (B, 103, None),
    ]


@pytest.mark.parametrize(
    "end",
    [
        make_event(B, 240, "client-path-ok", tag="web"),
        make_event(B, 240, "client-path-dropped", hierarchy=None, phrase={"tag": "web"}),
        agent_started(B, 250, 10),
    ],
    ids=["answers", "dropped", "prober exits"],
)
def test_failed_client_path_is_an_outage_until_no_node_sees_it(end: EventView) -> None:
    view = compute_availability(
        *RUNNING,
        make_event(B, 50, "client-path-failed", tag="batch"),
        make_event(A, 100, "client-path-failed", tag="web"),
        make_event(B, 101, "client-path-failed", tag="web"),
        make_event(A, 120, "client-path-ok", tag="web"),
        end,
    )
    assert spans(view) == [(100, 140, "failure")]


def test_outage_of_client_path_starts_at_first_failed_probe() -> None:
    view = compute_availability(
        *RUNNING,
        make_event(A, 110, "client-path-failed", tag="web", phrase={"seconds": 10}),
        make_event(A, 120, "client-path-ok", tag="web"),
    )
    assert spans(view) == [(100, 20, "failure")]


@pytest.mark.parametrize(("end", "category"), [("move-begun", "planned"), ("ownership-lost", "failure")])
def test_drain_counts_as_in_service(end: str, category: str) -> None:
    draining = (
        *RUNNING,
        make_event(A, 50, "move-begun"),
        make_event(A, 51, "in-service"),
        make_event(A, 100, "move-begun"),
        make_event(A, 100.1, "move-drain", phrase={"id": "move-drain-begun"}),
        make_event(A, 110, "move-begun"),
    )
    assert spans(compute_availability(*draining)) == [(50, 1, "planned")]
    view = compute_availability(
        *draining,
        make_event(A, 130, end),
        make_event(A, 130, "move-drain", phrase={"id": "move-drain-ended"}),
        make_event(A, 131, "out-of-service", took_ms=31_000),
        make_event(B, 132, "in-service"),
    )
    assert (spans(view)[1:], view.spans[1].why) == ([(130, 2, category)], end)


def test_failure_right_after_the_first_start_is_an_outage() -> None:
    view = compute_availability(
        agent_started(A, 0),
        agent_started(B, 0),
        make_event(A, 10, "in-service"),
        make_event(A, 10.5, "resource-failed", tag="web"),
        make_event(A, 13, "resource-recovered", tag="web"),
    )
    assert spans(view) == [(0, 10, "unknown"), (10.5, 2.5, "failure")]
