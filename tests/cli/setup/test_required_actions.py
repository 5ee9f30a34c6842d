"""Tests that `kage upgrade --plan` names the changelog's required actions."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest
from msgspec import structs

from agent.api.views.upgrade_plan import parse_release
from agent.cli.common.upgrade_warnings import REQUIRED_ACTIONS, Undetectable
from tests.api.example_reports import status
from tests.machines.settings import overlay
from tests.support.capabilities import ROOT as ROOT_USER
from tests.support.capabilities import needs

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
CHANGELOG = (ROOT / "CHANGELOG.md").read_text() + (ROOT / "docs/reference/earlier-releases.md").read_text()
BASE = """
[cluster]
name = "garoon"
key_file = "/etc/kagemusha/cluster.key"
quorum = "none"
[comm_path.main]
priority = 1
db-01 = "10.0.1.1"
db-02 = "10.0.1.2"
[hierarchy.app]
nodes = ["db-01", "db-02"]
"""
SCRIPT = {"kit": "generic", "id": "shop"} | dict.fromkeys(("restore", "remove", "quick_check"), "/bin/true")
UNIT = {"kit": "systemd", "unit": "shop.service"}
WEB = UNIT | {"health-check": {"port": 8080}}
MIRROR = {"kit": "mirror", "name": "data", "port": 10809, "disk": "/dev/sdb"}
ROUTE = {"kit": "route", "destination": "10.1.0.10/32", "device": "eth0", "route_tables_by": "vip"}
TAGGED = ROUTE | {"route_tables_by": "tag:cluster=garoon"}
BEFORE, AFTER = "Before you install 0.4.0: ", "After every node has 0.4.0: "


def changelog_rows():
    """Yield the release, the condition, the timing and the urgency of each action from release 0.4.0 on."""
    for version, section in re.findall(r"(?ms)^## (\d\S+)(.*?)(?=^## |\Z)", CHANGELOG):
        actions = re.search(r"(?ms)^### (Action required|Recommended checks)$(.*?)(?=^#|\Z)", section)
        if actions is None or parse_release(version) < (0, 4):
            continue
        is_afterwards = False
        for line in filter(None, actions[2].splitlines()):
            if not line.startswith("|"):
                assert line in {"Before you install the package:", "After you have upgraded every node:"}
                is_afterwards = line.startswith("After")
            elif not line.startswith(("| If you have |", "|---")):
                condition = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", line.split(" | ")[0].removeprefix("| "))
                yield parse_release(version), condition, is_afterwards, actions[1] != "Action required"


def test_every_required_action_has_detector_or_reason():
    rows = set(changelog_rows())
    entries = {
        (action.release, action.condition, action.is_due_afterwards, action.is_advice)
        for action in REQUIRED_ACTIONS
    }
    assert not rows - entries, "Add these rows to REQUIRED_ACTIONS in agent/cli/common/upgrade_warnings.py."
    assert not entries - rows, "The changelog lacks these."
    for action in REQUIRED_ACTIONS:
        assert (
            action.detector.reason if isinstance(action.detector, Undetectable) else callable(action.detector)
        )


@pytest.fixture
def plan(kage, agent, capsys, monkeypatch):
    """Provide a function that returns the plan for a cluster with one resource, `shop`."""

    def run(resource, installed=("0.3.0", "0.4.0"), target="0.4.0", **hierarchy):
        changes = {f"hierarchy.app.{key}": value for key, value in hierarchy.items()}
        text = overlay(BASE, {"hierarchy.app.resource.shop": resource, **changes})
        monkeypatch.setattr("tests.api.fake_agent.TEXT", text)
        nodes = zip(status().nodes, installed, strict=True)
        views = [structs.replace(node, version=version) for node, version in nodes]
        agent.statuses = [structs.replace(status(), nodes=views)]
        assert kage("upgrade", "--plan", f"kagemusha_{target}-1+py3.11_amd64.deb") == 0
        output = capsys.readouterr().out
        assert "cannot be checked" not in output
        return output

    return run


@pytest.mark.parametrize(
    ("affected", "unaffected", "expected"),
    [
        (SCRIPT, UNIT, f"{BEFORE}.*shop.*probe_include"),
        (WEB, WEB | {"timeouts": {"restore": "90s"}}, f"{BEFORE}.*shop.*timeouts.restore.*start_timeout"),
        (WEB, UNIT | {"health-check": {"port": 8080, "start_timeout": "90s"}}, "start_timeout"),
        (WEB, UNIT | {"health-check": {"port": 8080, "check": "tcp"}}, "start_timeout"),
        (WEB, {"kit": "track", "health-check": {"port": 8080}}, "start_timeout"),
        (UNIT | {"failover": False, "local_recovery": False}, UNIT | {"failover": False}, "local_recovery"),
        (MIRROR | {"mode": "async"}, MIRROR, f"{BEFORE}.*max_lag_bytes"),
        (TAGGED, ROUTE, f"{BEFORE}.*drift"),
        (ROUTE | {"route_tables_by": "tag:kagemusha-garoon=vip"}, TAGGED, f"{AFTER}.*kage aws setup"),
        (MIRROR, MIRROR | {"fast_resync": True}, f"{AFTER}.*fast_resync"),
        (UNIT, UNIT | {"guard": True}, f"{AFTER}.*guard = true"),
    ],
)
def test_plan_names_action_only_for_affected_resource(plan, affected, unaffected, expected):
    assert re.search(expected, plan(affected))
    assert not re.search(expected, plan(unaffected))


@pytest.mark.parametrize("key", ["probe_include", "probe_exclude"])
def test_plan_ignores_script_in_a_probe_list(plan, key):
    assert "probe_" not in plan(SCRIPT, target="0.5.0", **{key: ["shop"]})


def test_plan_advises_to_verify_the_mirrors_of_earlier_releases(plan):
    advice = r"After every node has 0.6.0 \(advice\): .*shop.*kage mirror verify"
    assert re.search(advice, plan(MIRROR, ("0.5.0", "0.5.0"), "0.6.0"))
    assert not re.search(advice, plan(UNIT, ("0.5.0", "0.5.0"), "0.6.0"))


@pytest.mark.parametrize("check", ["initramfs.*kage doctor", "full-resync.*kage mirror verify"])
def test_plan_advises_the_checks_of_0_7_0_only_for_a_mirror(plan, check):
    advice = rf"After every node has 0.7.0 \(advice\): .*{check}"
    assert re.search(advice, plan(MIRROR, ("0.6.0", "0.6.0"), "0.7.0"))
    assert not re.search(advice, plan(UNIT, ("0.6.0", "0.6.0"), "0.7.0"))


def test_plan_names_the_page_that_explains_the_undetectable_actions(plan):
    page = re.search(r'See "Action required" in (\S+) if', plan(UNIT))[1]
    conditions = [item.condition for item in REQUIRED_ACTIONS if isinstance(item.detector, Undetectable)]
    assert conditions
    assert [text for text in conditions if f"| {text} |" not in (ROOT / page).read_text()] == []


def test_plan_names_disabled_metadata_only_if_cluster_uses_aws(plan, monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "")  # Otherwise the file's value outlasts this test.
    (tmp_path / "environment").write_text("AWS_EC2_METADATA_DISABLED=True\n")
    assert "METADATA" not in plan(ROUTE)
    monkeypatch.setenv("KAGE_ENVIRONMENT_FILE", str(tmp_path / "environment"))
    assert ("METADATA" in plan(ROUTE), "METADATA" in plan(UNIT)) == (True, False)


@pytest.mark.parametrize(
    ("installed", "target", "releases"),
    [
        (("0.1.dev1500+g6b329d11", "0.5.0"), "0.5.0", ["0.4.0", "0.5.0"]),
        (("0.3.0", "0.3.0"), "0.4.0", ["0.4.0"]),
        (("0.4.0", ""), "0.5.0~~dev7", ["0.5.0"]),
        (("0.5.0.dev7", "0.5.0"), "0.5.0", []),
        (("0.5.0", "0.4.0"), "0.4.0", []),
    ],
)
def test_plan_names_only_releases_that_upgrade_crosses(plan, installed, target, releases):
    output = plan(SCRIPT, installed, target)
    assert re.findall(r"Before you install ([\d.]+).*probe_include", output) == releases
    assert ("# - A monitor that runs" in output) == ("0.4.0" in releases)


def test_plan_for_later_release_refers_to_command_of_package(plan, monkeypatch):
    monkeypatch.setattr("agent.cli.setup.upgrade.version", lambda: "0.5.0")
    assert "package's own command" in plan(UNIT, target="0.6.0")
    assert "package's own command" not in plan(UNIT, target="0.5.1")


def test_action_that_is_due_afterwards_remains_once_the_last_node_is_upgraded(plan, monkeypatch):
    monkeypatch.setattr("agent.cli.common.upgrade_warnings.has_moved_data", lambda: True)
    printed = plan(SCRIPT, installed=("0.5.0", "0.5.0"), target="0.5.0")
    assert "After every node has 0.5.0 (advice): `kage protect`" in printed
    assert "Before you install" not in printed


def test_plan_asks_to_verify_mirrors_only_where_udev_may_have_added_a_replica(plan, monkeypatch, tmp_path):
    rule = tmp_path / "66-md-auto-readd.rules"
    monkeypatch.setattr("agent.cli.common.upgrade_warnings.READD_RULE", rule)
    assert "udev" not in plan(MIRROR, ("0.7.0", "0.7.0"), "0.8.0")
    rule.touch()
    assert re.search("udev .*shop.*kage mirror verify", plan(MIRROR, ("0.7.0", "0.7.0"), "0.8.0"))


@needs(ROOT_USER)
def test_plan_names_export_behind_link_of_user(plan, tmp_path):
    link = tmp_path / "link"
    link.symlink_to(tmp_path)
    server = {"kit": "nfs", "state": f"{tmp_path}/state", "exports": [f"{link}/files 10.0.0.0/16(rw)"]}
    assert "symbolic link" not in plan(server, ("0.7.0", "0.7.0"), "0.8.0")
    os.lchown(link, 65_534, 65_534)
    assert "shop will no longer start" in plan(server, ("0.7.0", "0.7.0"), "0.8.0")
