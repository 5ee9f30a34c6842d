"""Tests for filtering, ordering and paging the events of the whole cluster over HTTP."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.api.client import AgentClient
from agent.api.errors import ApiError, NotOffered
from agent.api.event_filter import HistoryQuery, merge_events
from agent.api.reports import EventView
from tests.api.example_reports import event
from tests.api.fake_agent import FakeAgent


def node_event(node: str, number: int, at: float, **more: str) -> EventView:
    return replace(event(number), node=node, time=at, **more)


def test_merge_sorts_by_time_but_keeps_node_order_after_clock_step() -> None:
    a = [node_event("db-01", 1, 10.0), node_event("db-01", 2, 5.0), node_event("db-01", 3, 20.0)]
    b = [node_event("db-02", 1, 7.0), node_event("db-02", 2, 15.0)]
    order = [(each.node, each.id) for each in merge_events({"db-01": a, "db-02": b})]
    assert order == [("db-02", 1), ("db-01", 1), ("db-01", 2), ("db-02", 2), ("db-01", 3)]


@pytest.mark.parametrize(
    ("wanted", "ids"),
    [
        (HistoryQuery(), [1, 2, 3, 4]),
        (HistoryQuery(since=2.0), [2, 3, 4]),
        (HistoryQuery(until=3.0), [1, 2]),
        (HistoryQuery(severity="warning"), [2, 3]),
        (HistoryQuery(severity="alarm"), [3]),
        (HistoryQuery(of="db-02"), [2, 4]),
        (HistoryQuery(of="groupware"), [1, 3]),  # A hierarchy also matches the events of its resources.
        (HistoryQuery(of="ip-vip"), [1, 3]),
        (HistoryQuery(limit=2), [3, 4]),
    ],
)
def test_history_returns_only_events_matching_query(
    agent: FakeAgent, socket_path: Path, wanted: HistoryQuery, ids: list[int]
) -> None:
    plain = {"peer": "db-01"}
    agent.stored_events = [
        node_event("db-01", 1, 1.0, tag="ip-vip", **plain),
        node_event("db-02", 2, 2.0, severity="warning", **plain),
        node_event("db-01", 3, 3.0, severity="alarm", tag="ip-vip", hierarchy="groupware", **plain),
        node_event("db-02", 4, 4.0, **plain),
    ]
    report = AgentClient(socket_path).history(wanted)
    assert [each.id for each in report.events] == ids
    assert report.left_out == (2 if wanted.limit == 2 else 0)


def test_cursor_returns_each_event_once_including_late_node(agent: FakeAgent, socket_path: Path) -> None:
    client = AgentClient(socket_path)
    agent.stored_events = [node_event("db-01", number, number) for number in (1, 2, 3)]
    report = client.history(HistoryQuery(limit=1))
    assert [each.id for each in report.events] == [3]
    agent.stored_events += [node_event("db-02", number, 1.5) for number in (50, 51, 52)] + [
        node_event("db-01", 4, 9.0)
    ]
    seen = list[tuple[str, int]]()
    while (report := client.history(HistoryQuery(limit=2, after=report.after))).events:
        seen += [(each.node, each.id) for each in report.events]
    assert seen == [("db-02", 50), ("db-02", 51), ("db-02", 52), ("db-01", 4)]


@pytest.mark.parametrize(
    "query", ["limit=0", "limit=1001", "limit=x", "severity=bad", "since=now", "after=x", "mood=good"]
)
def test_invalid_query_returns_400_naming_parameter(agent: FakeAgent, socket_path: Path, query: str) -> None:
    for kind in ("events", "timelines"):
        status, answer = AgentClient(socket_path)._exchange("GET", f"/v1/history/{kind}?{query}", None)
        assert (status, query.partition("=")[0] in answer.decode()) == (400, True)
    assert agent.calls == []


def test_name_filter_accepts_special_characters(agent: FakeAgent, socket_path: Path) -> None:
    agent.stored_events = [node_event("db-01", 1, 1.0, tag="a b&c=影")]
    assert len(AgentClient(socket_path).history(HistoryQuery(of="a b&c=影")).events) == 1


def test_client_distinguishes_unknown_name_from_unsupported_route(
    agent: FakeAgent, socket_path: Path
) -> None:
    with pytest.raises(ApiError) as raised:
        AgentClient(socket_path).recover("nothing")
    assert not isinstance(raised.value, NotOffered)
    with pytest.raises(NotOffered):
        AgentClient(socket_path)._get("/v1/what-a-later-version-has", str)
