"""Tests the advice that `kage protect` gives when the cluster rejects its configuration or is too slow."""

from __future__ import annotations

from argparse import Namespace
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from agent.api.reports.configuration import ChangeReport, RefusalView
from agent.cli.common.polling import WaitResult
from agent.cli.guided.protect import cluster
from agent.cli.guided.steps import StepError


def test_timeout_names_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    result = WaitResult(reached=False, text="timed out", took_s=301, timed_out=True)
    monkeypatch.setattr(cluster, "await_hierarchy", Mock(return_value=result))
    with pytest.raises(StepError, match="app made no progress for 300 s"):
        cluster.Cluster.await_goal(Mock(), "app", Mock())


def rejection(report, fixable=(), standby_command="", witness="alive"):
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
            cluster.Cluster(Namespace(socket=None)).validate(
                "", fixable=fixable, standby_command=standby_command
            )
    except StepError as error:
        return error
    return None


def refused(text, code, *nodes):
    refusals = [RefusalView(node=node, text=text, tag="app", code=code) for node in nodes]
    return ChangeReport(accepted=False, text=f"{', '.join(nodes)}: {text}", refusals=refusals)


@pytest.mark.parametrize("standing", ["never-heard", "alive"])
def test_rejection_names_a_witness_that_has_not_joined(standing: str) -> None:
    error = rejection(ChangeReport(accepted=False, text="db-01: needs a newer agent"), witness=standing)
    assert ("the witness third has not joined" in error.hint) == (standing == "never-heard")


AT_BOOT = "app: app.service starts automatically at boot (systemctl disable app.service)"
FIXABLE = {("app", "starts-at-boot")}


@pytest.mark.parametrize(
    "report",
    [
        refused("app: the unit is enabled", "starts-at-boot", "db-01", "db-02"),
        ChangeReport(accepted=False, text=f"db-01, db-02: {AT_BOOT}"),
    ],
    ids=["reworded", "agent of 0.4.0"],
)
def test_finding_that_the_plan_fixes_is_recognized(report: ChangeReport) -> None:
    assert rejection(report, FIXABLE) is None
    error = rejection(report, FIXABLE, standby_command="kage protect app --standby")
    assert [line.partition(":")[0] for line in error.text.splitlines()[1:]] == ["  db-02"]
    assert error.hint.startswith("on db-02, run `sudo kage protect app --standby`")
    assert rejection(report, {("other", "starts-at-boot")}).hint.startswith("fix these problems")


def test_text_of_a_current_agent_is_not_searched() -> None:
    error = rejection(refused(AT_BOOT, "", "db-01", "db-02"), FIXABLE)
    assert error.text.endswith(f"db-01, db-02: {AT_BOOT}")


@pytest.mark.parametrize("refusals", [None, []])
def test_rejection_before_the_validation_is_shown(refusals) -> None:
    report = ChangeReport(accepted=False, text="cannot apply: no quorum", refusals=refusals)
    assert rejection(report, FIXABLE).text.endswith(report.text)
