"""Tests for the decisions and the sums of self-balancing, and for the settings that it rejects."""

import asyncio
import time
from dataclasses import replace
from pathlib import Path

import pytest

from agent.api.reports.balancers import ClassView, PoolDetails, PoolMemberView
from agent.config.errors import ConfigError
from agent.config.toml.host_port import HostPort
from agent.plan.pools.drain import Traffic
from agent.plan.pools.gateways import BackendTraffic, ClusterFacts, GatewayStatus, GatewayView, PoolStatus
from agent.process.runner import Runner
from agent.server.gateway_totals import sum_gateways
from recovery_kits.contract import Site
from recovery_kits.haproxy.gateways import data_path
from recovery_kits.haproxy.gateways.reports import REPORT_TTL_S, PeerReports
from recovery_kits.haproxy.gateways.roster import SILENCE_S, Evidence, build_roster, inherit_roster, share_of
from recovery_kits.testing import tools
from tests.doctor.example_account import config

GOOD = GatewayStatus(pools={"shop": PoolStatus(is_reachable=True)})
CUT_OFF = GatewayStatus(pools={"shop": PoolStatus(is_reachable=False)})
USUAL, LOST = ClusterFacts(), ClusterFacts(lost=frozenset("b"))
BALANCER = """
[hierarchy.app.resource.lb]
kit = "haproxy"
listen = ["10.1.0.10:80"]
pool = "shop"
self_balancing = true

[pool.shop]
members = ["10.0.3.21:80"]
protocol = "tcp"
"""
ADDRESS = 'kit = "ip"\naddress = "10.1.0.10/32"\ndevice = "eth0"\ndepends_on = ["lb"]'


@pytest.mark.parametrize(
    ("facts", "statuses", "silent_s", "expected"),
    [
        (USUAL, {"a": GOOD, "b": GOOD}, {}, "serving serving"),
        (USUAL, {"a": GOOD}, {}, "serving excluded"),
        (LOST, {"a": GOOD}, {}, "serving excluded"),
        (LOST, {"a": GOOD, "b": GOOD}, {"b": 0}, "serving down"),
        (USUAL, {"a": GOOD, "b": GOOD}, {"b": 0}, "serving excluded"),
        (USUAL, {"a": GOOD, "b": GOOD}, {"b": SILENCE_S}, "serving down"),
        (USUAL, {"a": GOOD, "b": GatewayStatus(error="frozen")}, {}, "serving excluded"),
        (USUAL, {"a": CUT_OFF, "b": GOOD}, {}, "excluded serving"),
        (USUAL, {"a": CUT_OFF, "b": CUT_OFF}, {}, "serving serving"),
        (ClusterFacts(in_maintenance=frozenset("a")), {"a": GOOD, "b": GOOD}, {}, "draining serving"),
        (ClusterFacts(in_maintenance=frozenset("ab")), {"a": GOOD, "b": GOOD}, {}, "serving draining"),
    ],
)
def test_roster_follows_evidence(
    facts: ClusterFacts, statuses: dict[str, GatewayStatus], silent_s: dict[str, float], expected: str
) -> None:
    roster = build_roster("ab", "a", Evidence(facts=facts, statuses=statuses, silent_s=silent_s))
    assert [view.state for view in roster.values()] == expected.split()


@pytest.mark.parametrize(
    ("idle_s", "age_s", "expected"),
    [(0, 0, "excluded"), (600, 0, "down"), (0, 600, "down"), (None, 0, "down")],
)
def test_silent_gateway_keeps_connections_while_it_reports_traffic(
    monkeypatch: pytest.MonkeyPatch, idle_s: float | None, age_s: float, expected: str
) -> None:
    monkeypatch.setattr("recovery_kits.haproxy.gateways.roster.SILENCE_S", 300)
    status = GatewayStatus() if idle_s is None else GatewayStatus(idle_s=idle_s)  # The field is optional.
    (reports := PeerReports()).add("b", status, age_s)
    evidence = Evidence(facts=USUAL, statuses={"a": GOOD}, silent_s={"b": 900}, idle_s=reports.idle_s())
    assert build_roster("ab", "a", evidence)["b"].state == expected


@pytest.mark.parametrize("others", [["fallback"], ["images", "search"]])
def test_gateway_that_reaches_main_pool_is_preferred(others: list[str]) -> None:
    statuses = {"a": GatewayStatus(pools=dict.fromkeys(others, PoolStatus(is_reachable=True))), "b": GOOD}
    roster = build_roster("ab", "a", Evidence(facts=USUAL, statuses=statuses, main_pool="shop"))
    assert [view.state for view in roster.values()] == ["excluded", "serving"]


def test_new_owner_ends_no_connection_before_its_own_probe() -> None:
    previous = dict.fromkeys("abc", GatewayView(state="serving")) | {"d": GatewayView(state="down")}
    states = [view.state for view in inherit_roster(previous, "a", LOST).values()]
    assert states == ["serving", "excluded", "serving", "excluded"]


def test_limit_is_divided_among_gateways_with_clients() -> None:
    roster = dict.fromkeys("ab", GatewayView(state="serving")) | {
        "c": GatewayView(state="draining", connections=1),
        "d": GatewayView(state="draining", connections=0),
        "e": GatewayView(state="down"),
    }
    assert [share_of(100, node, roster) for node in "abc"] == [33, 33, 34]
    assert [share_of(1, node, roster) for node in "abc"] == [1, 1, 1]


def test_traffic_is_unknown_unless_each_gateway_recently_reported_the_drain() -> None:
    reports, own = PeerReports(), Traffic(read_at_s=time.monotonic(), in_flight=1)
    pool = PoolStatus(is_reachable=True, draining={"app": BackendTraffic(2, 7, has_sessions=True)})
    draining = GatewayStatus(age_s=600, pools={"shop": pool})
    for status, round_trip_s in ((GOOD, 0.0), (draining, REPORT_TTL_S)):
        reports.add("b", status, round_trip_s)
        assert reports.add_traffic(own, "b", pool="shop", backend="app") is None
    reports.add("b", draining, 0.0)
    total = reports.add_traffic(own, "b", pool="shop", backend="app")
    assert total is not None
    assert (total.in_flight, total.total) == (3, 7)
    assert total.read_at_s < own.read_at_s


def test_counters_are_summed_and_times_are_weighted() -> None:
    gateways = [
        PoolDetails(
            waiting=1,
            members=[PoolMemberView(name="app", total=total, under_way=2, answer_ms=answer_ms)],
            classes=[ClassView(requests=total, wait_ms=wait_ms)],
        )
        for total, answer_ms, wait_ms in ((30, 10, None), (10, 50, 4))
    ]
    assert sum_gateways(gateways[0], gateways) == PoolDetails(
        waiting=2,
        members=[PoolMemberView(name="app", total=40, under_way=4, answer_ms=20)],
        classes=[ClassView(requests=40, wait_ms=4)],
    )


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("10.1.0.10:80", "[2001:db8::1]:80", "IPv4"),
        ("10.1.0.10:80", "0.0.0.0:80", "virtual IPv4 address"),
        ("10.1.0.10:80", "10.1.0.11:80", "no resource of app has 10.1.0.11"),
        ('"tcp"', '"tcp"\nforward = "nat"', "forwards packets"),
        ('"tcp"', '"tcp"\nbalance = "first-alive"', "different backends"),
        ('depends_on = ["lb"]', "", "must start after lb"),
    ],
)
def test_unworkable_combination_is_rejected(old: str, new: str, error: str) -> None:
    assert list(config(ADDRESS + BALANCER).gateway_nodes()) == ["lb"]
    with pytest.raises(ConfigError, match=error):
        config((ADDRESS + BALANCER).replace(old, new))


@pytest.mark.parametrize(("address", "problem"), [("2001:db8::1", "IPv6"), ("10.0.3.4", "ip, bridge")])
def test_check_names_unsuitable_path_and_missing_programs(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, address: str, problem: str
) -> None:
    monkeypatch.setattr(data_path, "find_program", lambda _name: None)
    node_tools = replace(tools(Runner(tmp_path)), node="a", site=Site(nodes={"a": (address,)}))
    (finding,) = asyncio.run(data_path.DataPath([HostPort("10.1.0.10", 80)], node_tools).findings())
    assert problem in finding.problem
