"""Tests with two real agent processes how switchovers, crashes and maintenance affect the applications."""

import os
import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from agent.api.reports import StatusReport
from tests.support.loopback import LONG_DEAD_AFTER, AgentProcess, Loopback, is_alive, loopback
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Loopback]:
    with loopback(tmp_path) as made:
        yield made


def peer_status(agent: AgentProcess, node: str) -> str:
    status = agent.status()
    assert isinstance(status, StatusReport)
    return next(each.standing for each in status.nodes if each.name == node)


def is_eligible(agent: AgentProcess, node: str) -> bool:
    app = agent.app()
    return app is not None and app.nodes[node].eligible


def test_switchover_removes_and_restores_in_dependency_order(cluster: Loopback) -> None:
    cluster.configure(LONG_DEAD_AFTER)
    a, b = cluster.start_both()
    assert cluster.calls("quick-check") == ["a restore db", "a restore web"]
    old = cluster.daemon("a")
    for answering in (a, b):  # Either node accepts the command.
        (cluster.home / "calls").write_text("")
        here, there = ("a", "b") if answering is a else ("b", "a")
        wait_until(partial(is_eligible, answering, there))
        answer = answering.api.bring_in_service("app", there)
        assert answer.accepted, answer.text
        wait_until(partial(answering.reports_states, there, "ISP", "ISP"))
        wait_until(partial(answering.reports_states, here, "OSU", "OSU"))
        assert cluster.calls("quick-check") == [
            f"{here} remove web",
            f"{here} remove db",
            f"{there} restore db",
            f"{there} restore web",
        ]
    assert not is_alive(old)
    assert is_alive(cluster.daemon("a"))


def test_standby_forwards_command_to_owner(cluster: Loopback) -> None:
    cluster.configure(LONG_DEAD_AFTER)
    _, b = cluster.start_both()
    wait_until(partial(is_eligible, b, "b"))
    answer = b.api.take_out_of_service("app")
    assert (answer.accepted, answer.text) == (True, "taking app out of service on a")
    wait_until(partial(b.reports_states, "a", "OSU", "OSU"))
    app = b.app()
    assert app is not None
    assert app.held
    assert b.api.bring_in_service("app").accepted
    wait_until(lambda: b.reports_states("a", "ISP", "ISP") or b.reports_states("b", "ISP", "ISP"))


def test_killed_agent_restarted_in_time_keeps_ownership_and_resources(cluster: Loopback) -> None:
    cluster.configure(LONG_DEAD_AFTER)
    a, b = cluster.start_both()
    daemon = cluster.daemon("a")
    (cluster.home / "calls").write_text("")
    a.kill()
    a = cluster.start("a")
    wait_until(lambda: peer_status(b, "a") == "alive" and a.reports_states("a", "ISP", "ISP"))
    wait_until(lambda: a.events("adopted"))
    wait_until(partial(b.reports_states, "a", "ISP", "ISP"))
    assert cluster.calls("quick-check") == []
    assert cluster.daemon("a") == daemon
    assert is_alive(daemon)
    app = b.app()
    assert app is not None
    assert (app.owner, app.term) == ("a", 1)
    assert not b.events("path-down")
    assert not b.events("ownership-sought")


def test_dead_owner_is_failed_over_and_returns_as_standby(cluster: Loopback) -> None:
    a, b = cluster.start_both()
    wait_until(partial(is_eligible, b, "b"))
    daemon = cluster.daemon("a")
    a.kill()
    os.kill(daemon, signal.SIGKILL)  # To b, this looks like a crash of the whole host.
    wait_until(partial(b.reports_states, "b", "ISP", "ISP"))
    (cluster.home / "calls").write_text("")
    a = cluster.start("a")
    wait_until(partial(a.reports_states, "b", "ISP", "ISP"))
    wait_until(partial(a.reports_states, "a", "OSU", "OSU"))
    assert not [call for call in cluster.calls("quick-check") if "restore" in call]


def test_graceful_agent_stop_causes_no_failover(cluster: Loopback) -> None:
    a, b = cluster.start_both()
    daemon = cluster.daemon("a")
    (cluster.home / "calls").write_text("")
    assert a.stop() == 0
    wait_until(lambda: peer_status(b, "a") == "left")
    until = time.monotonic() + 2.5  # Longer than `dead_after`.
    while time.monotonic() < until:
        assert b.reports_states("b", "OSU", "OSU")
    assert is_alive(daemon)
    a = cluster.start("a")
    wait_until(partial(b.reports_states, "a", "ISP", "ISP"))
    assert cluster.calls("quick-check") == []


def test_killed_application_is_recovered_locally(cluster: Loopback) -> None:
    cluster.configure(LONG_DEAD_AFTER)
    a, b = cluster.start_both()
    old = cluster.daemon("a")
    (cluster.home / "calls").write_text("")
    os.kill(old, signal.SIGKILL)
    wait_until(lambda: a.events("resource-recovered"))
    wait_until(partial(b.reports_states, "a", "ISP", "ISP"))
    assert cluster.daemon("a") != old
    assert is_alive(cluster.daemon("a"))
    assert cluster.calls("quick-check") == ["a recover db"]


def test_resumed_agent_does_not_declare_peer_lost(cluster: Loopback) -> None:
    a, b = cluster.start_both()
    b.process.send_signal(signal.SIGSTOP)
    wait_until(lambda: peer_status(a, "b") == "lost")
    b.process.send_signal(signal.SIGCONT)
    wait_until(lambda: b.events("paused"))
    wait_until(lambda: peer_status(a, "b") == "alive")
    assert not b.events("peer-lost")
    assert not b.events("ownership-sought")
    assert a.reports_states("a", "ISP", "ISP")


def test_maintenance_suspends_recovery_and_failover_until_it_ends(cluster: Loopback) -> None:
    a, b = cluster.start_both()
    assert b.api.maintain("app", for_ms=3_600_000, why="new version").accepted
    wait_until(lambda: (app := a.app()) is not None and app.maintenance is not None)
    (cluster.home / "calls").write_text("")
    os.kill(cluster.daemon("a"), signal.SIGKILL)
    wait_until(partial(b.reports_states, "a", "ISP", "OSF"))
    a.kill()
    wait_until(lambda: any(each.severity == "alarm" for each in b.events("maintenance")))
    a = cluster.start("a")
    wait_until(partial(a.reports_states, "a", "ISP", "OSF"))
    assert cluster.calls("quick-check") == []
    assert a.api.maintain("app", for_ms=0).accepted
    wait_until(partial(b.reports_states, "a", "ISP", "ISP"))
    assert cluster.calls("quick-check") == ["a recover db"]
