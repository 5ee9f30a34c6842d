"""Tests of what a move command reports about a load balancer's drain."""

import time
from unittest.mock import Mock

import pytest
from msgspec import structs

from agent.api.reports import MoveView
from agent.health.goals import describe_actions
from agent.terminal.waiting import move_drain
from tests.api.example_reports import hierarchy, resources, status
from tests.api.fake_agent import FakeAgent
from tests.api.pool_reports import with_balancer
from tests.cli.conftest import Kage
from tests.health.history.test_availability import make_event

DRAINING = structs.replace(
    hierarchy("db-01", ("stopping", "stopped")), move=MoveView(planned=True, draining=True)
)


def test_progress_line_shows_the_drain() -> None:
    assert describe_actions(DRAINING).startswith("db-01: draining")


def test_stop_reports_the_drain_and_only_its_own_cuts(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    start = time.time() - 60
    monkeypatch.setattr(move_drain, "time", Mock(time=Mock(side_effect=[start, *[start + 30] * 5])))
    held = hierarchy(None, ("stopped", "stopped"), held=True, tree=resources("OSU", "OSU"))
    agent.statuses = [with_balancer(status(view)) for view in (*[DRAINING] * 3, held)]
    agent.stored_events = [
        make_event("db-01", start + offset_s, "stop-forced", text, tag=tag, severity="warning")
        for offset_s, tag, text in ((-1, "lb-web", "earlier"), (1, "lb-2", "other"), (30, "lb-web", "cut 3"))
    ]
    assert kage("out-of-service", "groupware") == 0
    assert capsys.readouterr().err.splitlines() == [
        "kage: the drain waited 30 s for slow requests, while serving clients",
        "kage: warning: lb-web on db-01: cut 3",
    ]
