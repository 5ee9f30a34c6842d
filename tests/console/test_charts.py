"""Tests of the console's buffer of metric samples, and of the route that serves it."""

import time
from collections.abc import Callable
from typing import Any

import pytest

from agent.api.reports.inspection import PoolSample, SampleReport
from agent.console import charts
from agent.console.charts import MAX_SERIES, SLOTS, MetricHistory
from agent.server.backend.inspection import KitSample
from tests.api.mirror_reports import TAG, mirrored
from tests.api.pool_reports import with_balancer
from tests.console.conftest import Node
from tests.console.http_requests import console_request, session_token
from tests.server.routes.schema_checks import api_request


def counters(at_s: int, requests: int, errors: int = 0, node: str = "db-01") -> SampleReport:
    """Return a sample of one pool whose counters were read at `at_s`."""
    values = {"polled_ms": at_s * 1_000, "requests": requests, "errors": errors, "answer_ms": 40}
    return SampleReport(pools=[PoolSample(tag="lb", pool="shop", node=node, **values)])


def lines(*samples: SampleReport | None) -> dict[str, list[float | None]]:
    """Return each metric's values after `samples` were added to consecutive slots. None skips a slot."""
    history = MetricHistory()
    for slot, sample in enumerate(samples):
        if sample is not None:
            history.add(slot, sample)
    return {chart.metric: chart.lines[""][-len(samples) :] for chart in history.charts(len(samples) - 1)}


def test_rates_use_time_at_which_counters_were_read() -> None:
    assert lines(counters(10, 100), counters(20, 600, 10), counters(40, 600, 10), counters(50, 700, 110)) == {
        "requests": [None, 50, 0, 10],
        "errors": [None, 1, 0, 10],
        "latency": [None, 40, None, None],
    }


@pytest.mark.parametrize(
    ("third", "fourth"),
    [
        pytest.param(counters(30, 7), counters(40, 107), id="reload"),
        pytest.param(
            counters(30, 10**6, node="db-02"), counters(40, 10**6 + 100, node="db-02"), id="failover"
        ),
        pytest.param(counters(1, 5_000), counters(11, 5_100), id="reboot"),
        pytest.param(counters(20, 200), counters(40, 400), id="frozen"),
    ],
)
def test_discontinuity_leaves_gap_instead_of_spike(third: SampleReport, fourth: SampleReport) -> None:
    assert lines(counters(10, 100), counters(20, 200), third, fourth)["requests"] == [None, 10, None, 10]


@pytest.mark.parametrize("missed", [None, SampleReport(pools=[])])
def test_no_rate_spans_missed_sample(missed: SampleReport | None) -> None:
    samples = (counters(10, 0), counters(20, 100), missed, counters(40, 900), counters(50, 1_000))
    assert lines(*samples)["requests"] == [None, 10, None, None, 10]


def test_history_is_bounded_in_time_and_series() -> None:
    history = MetricHistory()
    history.add(0, SampleReport(pools=[], rtt_ms={"removed": {"net": 1.0}}))
    for slot in range(1, SLOTS + 1):
        history.add(slot, SampleReport(pools=[], rtt_ms={"db-02": {"net": slot}}))
    (chart,) = history.charts(SLOTS)
    assert (chart.subject, chart.lines) == ("db-02", {"net": list(range(1, SLOTS + 1))})
    history.add(
        3 * SLOTS, SampleReport(pools=[], rtt_ms={str(peer): {"net": 1.0} for peer in range(2 * MAX_SERIES)})
    )
    assert [chart.subject for chart in history.charts(3 * SLOTS)] == list(map(str, range(MAX_SERIES)))


@pytest.fixture
def sampled(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Node:
    monkeypatch.setattr(charts, "INTERVAL_S", 0.1)
    node: Node = request.getfixturevalue("node")
    return node


def wait_for_charts(node: Node, holds: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Poll the charts as a guest until `holds` accepts their lines by metric, and return those."""
    deadline = time.monotonic() + 20
    while True:
        report = console_request(node, "GET", "/v1/charts", session_token("guest")).json
        if holds(found := {chart["metric"]: chart["lines"] for chart in report["charts"]}):
            return found
        assert time.monotonic() < deadline, found
        time.sleep(0.05)


def test_console_samples_without_browser_and_keeps_history_when_agent_stops(sampled: Node) -> None:
    legs: list[dict[str, Any]] = [
        {"node": "db-02", "state": "copying", "bytes_left": 4_096},
        {"node": "db-03", "state": "unreachable"},
    ]
    sampled.agent.kit_samples = {TAG: KitSample(legs=legs)}
    sampled.agent.statuses = [with_balancer(mirrored("db-01"))]
    assert wait_for_charts(sampled, lambda found: {"lag", "rtt"} == found.keys())["lag"].keys() == {"db-02"}
    sampled.stop_agent()
    lag = wait_for_charts(sampled, lambda found: found["lag"]["db-02"][-2:] == [None, None])["lag"]
    assert set(lag["db-02"]) == {None, 4_096}
    assert not sampled.agent.commands


def test_sample_includes_every_polled_pool_of_active_balancer(sampled: Node) -> None:
    others = [KitSample(pool="api", polled_ms=5, requests=3), KitSample(pool="unpolled")]
    sampled.agent.kit_samples = {"lb-web": KitSample(pool="shop", polled_ms=5, requests=9, others=others)}
    sampled.agent.statuses = [with_balancer(sampled.agent.status())]
    _, sample = api_request(sampled.directory / "agent.sock", "GET", "/v1/sample")
    found = [(pool["pool"], pool["node"], pool["requests"]) for pool in sample["pools"]]
    assert found == [("shop", "db-01", 9), ("api", "db-01", 3)]
