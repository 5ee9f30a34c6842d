"""Tests the refusals and rollbacks of an added directory and of `kage recover --abandon`, on real files."""

import json
import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from agent.api.reports import AnswerReport
from agent.api.reports.operation_record import move_journal_path
from agent.api.requests.hosts import Prepare, UnitState
from agent.guided.hosts.tree_copy import TreeCopy
from agent.guided.steps import StepError
from agent.protect import command
from agent.protect.clients import exports
from agent.protect.cluster import Cluster
from agent.protect.data.growth import Growth
from agent.protect.inspection import trial
from agent.terminal import exits
from tests.protect.test_protect_procedure import CONFIG, MIRRORED, PENDING, REJECTED, UNIT, raising, site

__all__ = ["site"]

GROW = "protect app --data SECOND"
ABANDON = "recover app --abandon"
MOUNT = "app-second-files"
OPERATORS_MAINTENANCE = SimpleNamespace(why="an upgrade", unheard=[], stops=False)


@pytest.fixture
def protected(site):
    """Provide a site whose unit has `first` on the mirror."""
    site.succeed(MIRRORED)
    return site


def assert_runs_on_original(site):
    assert (site.running, site.agents.maintenance, site.has_journal) == ({UNIT}, None, False)
    assert (site.second in site.mounts, MOUNT in site.resources) == (False, False)
    assert site.rows(site.second).read_text() == "old"


def assert_runs_on_copy(site):
    assert (site.running, site.agents.maintenance, site.has_journal) == ({UNIT}, None, False)
    assert (site.second in site.mounts, MOUNT in site.resources) == (True, True)
    assert site.rows(site.second).read_text() == "old"


def test_added_directory_with_json_prints_only_the_plan(protected, monkeypatch):
    monkeypatch.setattr(command, "report_result", lambda *_: exits.OK)
    assert json.loads(protected.succeed(f"{GROW} --json"))["steps"]
    assert_runs_on_copy(protected)


@pytest.mark.parametrize(
    ("attribute", "value", "reason"),
    [
        ("owner", "b", "run this command on b, which has the current files"),
        ("maintenance", OPERATORS_MAINTENANCE, "app is in maintenance mode"),
        ("standby_has_move", True, "first repeat it on b"),
        ("standby_bytes", 1 << 30, "b has far more data"),
    ],
)
def test_directory_is_not_added_unless_this_node_has_the_only_current_files(
    protected, attribute, value, reason
):
    setattr(protected.agents, attribute, value)
    assert reason in protected.refuse(GROW)


@pytest.mark.parametrize(
    ("directory", "host_exports", "reason"),
    [("SECOND/missing", "", "correct --export"), ("SECOND", "/srv *(ro)", "a has exports of its own")],
)
def test_impossible_export_is_refused_before_the_downtime(
    protected, monkeypatch, directory, host_exports, reason
):
    (file := protected.folder / "exports").write_text(host_exports)
    monkeypatch.setattr(exports, "HOST_EXPORTS", file)
    protected.agents.standby = UnitState()
    words = f"{GROW} --vip 192.0.2.10 --export {{}}=192.0.2.0/24"
    assert reason in protected.refuse(words.format(directory))
    file.unlink()
    assert "adds the NFS export after this move" in protected.succeed(words.format("SECOND") + " --dry-run")


def test_interrupted_addition_is_resumed_only_with_the_same_directories(protected):
    protected.kill(GROW, TreeCopy, "copy_idle")
    assert "an earlier run for app was interrupted" in protected.refuse("protect app --data FIRST")
    protected.succeed(GROW)
    assert_runs_on_copy(protected)


def test_copy_is_committed_if_the_standby_that_took_over_still_withholds_the_unit(protected):
    protected.kill(GROW, trial, "set_mounted")
    protected.agents.owner, protected.agents.maintenance = "b", None
    protected.mounts.clear()
    protected.succeed(GROW)
    assert protected.agents.owner == "a"
    assert_runs_on_copy(protected)


def test_downtime_does_not_begin_if_the_maintenance_mode_is_refused(protected):
    protected.agents.refusals = {"maintain": "app is being moved"}
    assert "app is being moved" in protected.fail(GROW)
    assert (Prepare in protected.agents.standby_requests, f"stop {UNIT}" in protected.events) == (
        False,
        False,
    )
    assert_runs_on_original(protected)


def test_downtime_does_not_begin_after_a_failover_during_the_live_copy(protected):
    protected.before(TreeCopy, "copy_live", lambda: setattr(protected.agents, "owner", "b"))
    assert "app has left a in the meantime" in protected.fail(GROW)
    assert (Prepare in protected.agents.standby_requests, f"stop {UNIT}" in protected.events) == (
        False,
        False,
    )
    assert_runs_on_original(protected)


def test_rejected_addition_returns_to_the_original(protected):
    protected.agents.outcomes = {(MOUNT, False): REJECTED}
    assert "app runs as it did before" in protected.fail(GROW)
    assert_runs_on_original(protected)


def test_pending_addition_keeps_the_unit_stopped_and_the_copy_in_place(protected):
    protected.agents.outcomes = {(MOUNT, False): PENDING}
    code, output = protected.run(GROW)
    assert (code, "The data is on the mirror" in output) == (exits.TIMED_OUT, True)
    assert (protected.running, protected.has_journal) == (set(), True)
    assert (protected.second in protected.mounts, protected.agents.standby_requests) == (True, [Prepare])


def test_failure_after_the_commit_of_a_directory_is_not_rolled_back(protected):
    protected.before(Cluster, "await_in_service", raising(StepError("a resource has failed")))
    assert "The data is on the mirror" in protected.fail(GROW)
    assert protected.agents.standby_requests == [Prepare]
    assert_runs_on_copy(protected)


def test_abandoned_addition_that_has_committed_keeps_its_copy(protected):
    protected.kill(GROW, Growth, "_end_downtime")
    assert "The mirror already had" in protected.succeed(ABANDON)
    assert_runs_on_copy(protected)


@pytest.mark.parametrize("has_record", [True, False])
def test_addition_that_is_abandoned_in_its_downtime_starts_the_unit_on_the_original(protected, has_record):
    protected.kill(GROW, TreeCopy, "copy_idle")
    if not has_record:  # An operator has given the record up while this node was unreachable.
        protected.agents.records.clear()
    assert "app is as it was before" in protected.succeed(ABANDON)
    assert_runs_on_original(protected)


def test_abandoned_copy_on_an_unmounted_mirror_is_kept_for_the_next_attempt(protected):
    protected.kill(GROW, trial, "set_mounted")
    protected.agents.owner = None
    protected.mounts.clear()
    protected.mirror.rename(protected.folder / "elsewhere")
    assert "may have the newest data, and is not available here" in protected.fail(ABANDON)
    assert (protected.running, protected.has_journal) == (set(), True)


def test_move_is_rolled_back_while_another_hierarchy_has_a_running_operation(site):
    site.kill(MIRRORED, TreeCopy, "copy_idle")
    records = site.agents.records
    records["other"] = replace(records["app"], hierarchy="other", state="running")
    site.succeed(ABANDON)
    assert (site.running, (site.first / "rows").read_text(), list(records)) == ({UNIT}, "old", ["other"])


def test_abandoned_move_starts_only_the_units_that_were_running(site):
    site.kill(MIRRORED.replace("app", "app worker"), TreeCopy, "copy_idle")
    site.succeed(ABANDON)
    assert (site.running, site.agents.standby.running) == ({UNIT}, True)


def commit_late(site):
    """Leave the journal of a move whose change has taken effect after the command gave up waiting."""
    site.agents.outcomes = {("app-service", False): PENDING}
    site.fail(MIRRORED)
    site.agents.text = site.agents.submitted
    site.rows(site.first).write_text("new")


@pytest.mark.parametrize("maintenance", [None, OPERATORS_MAINTENANCE], ids=["in service", "in maintenance"])
def test_abandoned_move_that_has_committed_only_loses_its_journal(site, maintenance):
    commit_late(site)
    site.agents.maintenance = maintenance
    site.succeed(ABANDON)
    assert (site.events, site.agents.standby_requests, site.has_journal) == ([], [], False)
    assert (site.rows(site.first).read_text(), site.agents.maintenance) == ("new", maintenance)


def test_journal_of_a_deleted_hierarchy_is_kept_while_its_copy_is_mounted(site):
    site.kill(MIRRORED, trial, "start_and_verify")
    site.agents.text = CONFIG
    assert f"is still mounted on {site.first}" in site.fail(ABANDON)
    assert site.has_journal


@pytest.mark.parametrize(("files", "expected"), [("", "old"), ("newer", "newer")])
def test_original_of_a_deleted_hierarchy_returns_only_to_an_empty_directory(site, files, expected):
    site.kill(MIRRORED, trial, "set_mounted")
    site.agents.text = CONFIG
    if files:
        (site.first / "rows").write_text(files)
    assert f"{site.first} is not replicated" in site.succeed(ABANDON)
    assert ((site.first / "rows").read_text(), site.has_journal) == (expected, False)


def convert_journal_to_release_0_4(site):
    """Mark the copy as authoritative in the way of release 0.4.0, which moved the originals afterwards."""
    path = move_journal_path(site.state_dir, "app")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"is_copied": True, "is_sealed": False}))


def test_move_of_release_0_4_is_resumed_on_its_mounted_copy(site):
    site.kill(MIRRORED, trial, "start_and_verify")
    convert_journal_to_release_0_4(site)
    site.rows(site.first).write_text("new")
    site.succeed(MIRRORED)
    assert (site.running, site.rows(site.first).read_text()) == ({UNIT}, "new")


def test_move_of_release_0_4_is_abandoned_while_its_original_is_still_in_place(site):
    site.kill(MIRRORED, TreeCopy, "copy_live")
    shutil.copytree(site.first, site.mirror / "directories/app-first-files")
    convert_journal_to_release_0_4(site)
    site.succeed(ABANDON)
    assert (site.running, (site.first / "rows").read_text(), site.has_journal) == ({UNIT}, "old", False)


def test_directory_is_not_added_while_a_resource_is_stopped(protected):
    def stop():
        protected.agents.resource_state = "OSU"

    assert "is not in service on a" in protected.refuse(GROW, at_prompt=stop)
    assert "is not in service on a" in protected.refuse(GROW)


def test_directory_is_not_added_from_a_private_mount_namespace(protected):
    protected.has_private_mounts = True
    assert "private mount namespace" in protected.refuse(GROW)


def test_directory_does_not_move_if_its_unit_may_not_be_stopped(protected, monkeypatch):
    refusal = AnswerReport(accepted=False, text="the stop is refused")
    monkeypatch.setattr(protected.agents, "stop_alone", lambda *_, **__: refusal)
    assert refusal.text in protected.fail(GROW)
    assert_runs_on_original(protected)


@pytest.mark.parametrize("request_name", ["start_alone", "maintain"])
def test_addition_stays_unfinished_if_the_end_of_its_downtime_is_refused(
    protected, monkeypatch, request_name
):
    refusal = AnswerReport(accepted=False, text="the agent is stopping")
    protected.kill(GROW, Growth, "_end_downtime")
    monkeypatch.setattr(protected.agents, request_name, lambda *_, **__: refusal)
    assert refusal.text in protected.fail(GROW)
    assert protected.has_journal
