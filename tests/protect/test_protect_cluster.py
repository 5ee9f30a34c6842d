"""Tests how `kage protect` reacts to a cluster that is incomplete, rejects a change or is too slow."""

from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from agent.api.reports.configuration import ChangeReport, RefusalView
from agent.guided.steps import StepError
from agent.protect import cluster
from agent.terminal import exits
from agent.terminal.waiting.polling import WaitResult
from tests.protect.protect_options import parse_protect
from tests.protect.test_protect_procedure import APPLIED, CONFIG, PENDING, REJECTED, STATELESS, site

__all__ = ["site"]


def test_timeout_names_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    result = WaitResult(reached=False, text="timed out", took_s=301, timed_out=True)
    monkeypatch.setattr(cluster, "await_hierarchy", Mock(return_value=result))
    with pytest.raises(StepError, match="app made no progress for 300 s"):
        cluster.Cluster.await_goal(Mock(), "app", Mock())


def rejection(report, fixable=(), witness="alive"):
    """Return the error of a validation on db-01 that the agent answers with `report`, or None."""
    nodes = [
        SimpleNamespace(name="db-01", witness=False, standing="self"),
        SimpleNamespace(name="db-02", witness=False, standing="alive"),
        SimpleNamespace(name="third", witness=True, standing=witness),
    ]
    client = Mock()
    client.status.return_value = SimpleNamespace(cluster="shop", node="db-01", nodes=nodes)
    client.apply_config.return_value = report
    try:
        with patch.object(cluster, "AgentClient", return_value=client):
            cluster.Cluster(parse_protect("app")).validate("", fixable=fixable)
    except StepError as error:
        return error
    return None


def refused(text, code, *nodes):
    refusals = [RefusalView(node=node, text=text, tag="app", code=code) for node in nodes]
    return ChangeReport(accepted=False, text=f"{', '.join(nodes)}: {text}", refusals=refusals)


@pytest.mark.parametrize("standing", ["never-heard", "alive"])
def test_rejection_names_a_witness_that_has_not_joined(standing: str) -> None:
    error = rejection(ChangeReport(accepted=False, text="db-01: no quorum"), witness=standing)
    assert ("the witness third has not joined" in error.hint) == (standing == "never-heard")


AT_BOOT = "app: app.service starts automatically at boot (systemctl disable app.service)"
FIXABLE = {("app", "starts-at-boot")}


def test_finding_that_the_plan_fixes_is_recognized() -> None:
    report = refused("app: the unit is enabled", "starts-at-boot", "db-01", "db-02")
    assert rejection(report, FIXABLE) is None
    assert rejection(report, {("other", "starts-at-boot")}).hint.startswith("fix these problems")


def test_text_of_a_finding_is_not_searched() -> None:
    error = rejection(refused(AT_BOOT, "", "db-01", "db-02"), FIXABLE)
    assert error.text.endswith(f"db-01, db-02: {AT_BOOT}")


@pytest.mark.parametrize("refusals", [None, []])
def test_rejection_before_the_validation_is_shown(refusals) -> None:
    report = ChangeReport(accepted=False, text="cannot apply: no quorum", refusals=refusals)
    assert rejection(report, FIXABLE).text.endswith(report.text)


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        ({"witnesses": ["a"]}, "a cannot run services"),
        ({"witnesses": ["b"]}, "a is the only node that can run services"),
        ({"standings": {"a": "self", "b": "lost"}}, "b is not reachable"),
        ({"arbiter": SimpleNamespace(pending=False, trouble="denied")}, "the arbiter is unavailable: denied"),
        ({"arbiter": SimpleNamespace(pending=False, trouble="")}, ""),
        ({"standings": {"a": "self", "b": "alive", "w": "lost"}, "witnesses": ["w"]}, ""),
    ],
)
def test_service_is_protected_only_if_its_standbys_and_the_arbiter_are_available(site, state, reason):
    vars(site.agents).update(state)
    if reason:
        assert reason in site.refuse(STATELESS)
    else:
        site.succeed(STATELESS)


@pytest.mark.parametrize(
    ("first", "last", "error", "code"),
    [
        (REJECTED, REJECTED, cluster.RejectedError, exits.REFUSED),
        (PENDING, REJECTED, cluster.RejectedError, exits.REFUSED),
        (PENDING, PENDING, StepError, exits.TIMED_OUT),
    ],
    ids=["rejected", "rejected later", "still pending"],
)
def test_change_that_is_not_active_raises_and_is_submitted_once(site, monkeypatch, first, last, error, code):
    monkeypatch.setattr(site.agents, "apply_config", submit := Mock(return_value=first))
    monkeypatch.setattr(cluster, "follow_change", lambda *_, **__: last)
    target = cluster.Cluster(site.parse(STATELESS))
    with pytest.raises(StepError, match=last.text) as raised:
        target.add("# An addition.\n")
    assert (type(raised.value), raised.value.code) == (error, code)
    assert (target.text, submit.call_count) == (CONFIG, 1)


def test_pending_change_succeeds_once_it_is_applied(site, monkeypatch):
    site.agents.outcomes = {("addition", False): PENDING}
    monkeypatch.setattr(cluster, "follow_change", lambda *_, **__: APPLIED)
    target = cluster.Cluster(site.parse(STATELESS))
    target.add("# An addition.\n")
    assert "addition" in target.text


def test_edit_without_an_effect_is_not_submitted(site):
    cluster.Cluster(site.parse(STATELESS)).change(str)
    assert site.events == []


@pytest.mark.parametrize("is_held", [False, True])
def test_hierarchy_that_an_operator_has_stopped_does_not_count_as_in_service(is_held):
    state = SimpleNamespace(state="ISP", action=None, phase="running")
    resource = SimpleNamespace(tag="unit", nodes={"a": state})
    view = SimpleNamespace(owner="a", held=is_held, nodes={"a": state}, resources=[resource])
    cluster.Cluster.await_in_service(target := Mock(), "app")
    seen = target.await_goal.call_args.args[1](view)
    assert (seen.reached, "kage start app --hierarchy" in seen.blocker) == (not is_held, is_held)
