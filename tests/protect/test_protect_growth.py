"""Tests the order in which `kage protect` adds a directory to protected units, without systemd."""

import tomllib
from unittest.mock import Mock

import pytest

from agent.core.enums import GROWTH_REASON
from agent.guided.steps import StepError
from agent.protect.data import growth
from agent.protect.data.migration import Journal, journal_path
from agent.protect.inspection.application import Application, Directory

TEXT = """[hierarchy.app]
nodes = ["a", "b"]
resource.unit = { kit = "systemd", unit = "app.service", depends_on = ["old"] }
"""
APPLICATION = Application(
    name="app", directories=[Directory(path="/srv/new", copy="/mnt/app/new", tag="new")]
)


def make_growth(tmp_path, *, owner, is_copied):
    cluster = Mock(me="a")
    cluster.claim.withheld = ()
    cluster.options.state_dir = tmp_path
    cluster.resources.return_value, cluster.tags.return_value = [("app", "unit", {})], ["unit"]
    cluster.hierarchy.return_value = {}
    cluster.view.return_value = Mock(owner=owner, nodes=dict.fromkeys("ab"))
    cluster.view().maintenance.why = GROWTH_REASON
    journal_path(cluster, "app").parent.mkdir()
    journal_path(cluster, "app").touch()
    journal = Journal(application=APPLICATION, arguments=[], command="", is_copied=is_copied)
    return cluster, growth.Growth(cluster, journal)


def called(cluster, *names):
    return [name for call in cluster.mock_calls if (name := call[0].removeprefix("client.")) in names]


def test_failover_is_suspended_before_any_directory_or_unit_changes(tmp_path):
    cluster, addition = make_growth(tmp_path, owner="a", is_copied=False)
    addition._begin_downtime()
    expected = ["claim.withhold", "maintain", "await_goal", "change_host", "stop_alone", "await_goal"]
    assert called(cluster, *expected) == expected
    assert cluster.client.maintain.call_args.kwargs["why"] == growth.MAINTENANCE_REASON


def test_copy_is_committed_after_a_reboot_before_the_units_start(tmp_path, monkeypatch):
    monkeypatch.setattr(growth.directories, "make_mount_point", created := Mock())
    cluster, addition = make_growth(tmp_path, owner=None, is_copied=True)
    addition.plan().steps[0].apply()
    expected = ["change", "bring_in_service", "maintain"]
    assert called(cluster, *expected) == expected
    resources = tomllib.loads(cluster.change.call_args.args[0](TEXT))["hierarchy"]["app"]["resource"]
    assert (resources["unit"]["depends_on"], resources["new"]["mount_point"]) == (["old", "new"], "/srv/new")
    assert not journal_path(cluster, "app").exists()
    assert str(created.call_args.args[0]) == "/srv/new"


def test_copy_is_not_committed_once_another_node_runs_the_service(tmp_path):
    with pytest.raises(StepError, match="was started on b"):
        make_growth(tmp_path, owner="b", is_copied=True)[1].plan()
