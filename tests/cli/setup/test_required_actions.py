"""Tests that `kage upgrade --plan` names the changelog's required actions."""

import os
import re
from pathlib import Path

import pytest
from msgspec import structs

from agent.cli.common.upgrade_warnings import REQUIRED_ACTIONS
from agent.server.views.upgrade_plan import OLDEST_SUPPORTED_RELEASE, parse_release
from tests.api.example_reports import status
from tests.machines.settings import overlay
from tests.support.capabilities import ROOT as ROOT_USER
from tests.support.capabilities import needs

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
CHANGELOG = (ROOT / "CHANGELOG.md").read_text()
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
UNIT = {"kit": "systemd", "unit": "shop.service"}
MIRROR = {"kit": "mirror", "name": "data", "port": 10809, "disk": "/dev/sdb"}


def changelog_rows():
    """Yield the release, the condition and the timing of each action of a supported release."""
    for version, section in re.findall(r"(?ms)^## (\d\S+)(.*?)(?=^## |\Z)", CHANGELOG):
        actions = re.search(r"(?ms)^### Action required$(.*?)(?=^#|\Z)", section)
        if actions is None or parse_release(version) <= OLDEST_SUPPORTED_RELEASE:
            continue
        is_afterwards = False
        for line in filter(None, actions[1].splitlines()):
            if not line.startswith("|"):
                assert line in {"Before you install the package:", "After you have upgraded every node:"}
                is_afterwards = line.startswith("After")
            elif not line.startswith(("| If you have |", "|---")):
                condition = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", line.split(" | ")[0].removeprefix("| "))
                yield parse_release(version), condition, is_afterwards


def test_every_required_action_has_detector():
    rows = set(changelog_rows())
    entries = {(action.release, action.condition, action.is_due_afterwards) for action in REQUIRED_ACTIONS}
    assert not rows - entries, "Add these rows to REQUIRED_ACTIONS in agent/cli/common/upgrade_warnings.py."
    assert not entries - rows, "The changelog lacks these."


@pytest.fixture
def plan(kage, agent, capsys, monkeypatch, tmp_path):
    """Provide a function that returns the plan for a cluster with one resource, `shop`."""
    monkeypatch.setattr("agent.readiness.jobs.schedules.ROOT", tmp_path)  # The host has no jobs.

    def run(resource, installed=("0.7.0", "0.7.0"), target="0.8.0", **hierarchy):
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


@pytest.mark.parametrize("value", [None, "0.5", "0.6", "0.7"])
def test_plan_previews_the_behaviour_of_a_hierarchy_without_the_newest_defaults(plan, value):
    output = plan(UNIT, **({"defaults": value} if value else {}))
    assert ("so app will be judged more strictly" in output) == (value != "0.7")
    assert ("Leave `defaults` as it is" in output) == (value != "0.7")
    assert "defaults =" not in output


def test_plan_names_only_the_mirror_with_fast_resync(plan):
    assert re.search("fast_resync .* shop will resync .*convert", plan(MIRROR | {"fast_resync": True}))
    assert "fast_resync" not in plan(MIRROR)


@pytest.mark.parametrize(
    ("installed", "target", "is_crossed"),
    [
        (("0.7.0", "0.8.0"), "0.8.0", True),
        (("0.7.0", ""), "0.8.0~~dev7", True),
        (("0.6.0", "0.6.0"), "0.8.0", True),
        (("0.6.0", "0.6.0"), "0.7.0", False),
        (("0.8.0.dev7", "0.8.0"), "0.8.0", False),
        (("0.8.0", "0.8.0"), "0.8.0", False),
        (("0.8.0", "0.7.0"), "0.7.0", False),
    ],
)
def test_plan_names_only_releases_that_upgrade_crosses(plan, installed, target, is_crossed):
    assert ("Changed behaviour" in plan(UNIT, installed, target)) == is_crossed


def test_plan_for_later_release_refers_to_command_of_package(plan, monkeypatch):
    monkeypatch.setattr("agent.cli.setup.upgrade.version", lambda: "0.8.0")
    assert "package's own command" in plan(UNIT, target="0.9.0")
    assert "package's own command" not in plan(UNIT, target="0.8.1")


def test_action_that_is_due_afterwards_remains_once_the_last_node_is_upgraded(plan, monkeypatch):
    monkeypatch.setattr("agent.cli.common.upgrade_warnings.READD_RULE", Path(__file__))
    printed = plan(MIRROR, installed=("0.8.0", "0.8.0"))
    assert "After every node has 0.8.0: udev" in printed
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


def test_plan_names_nfs_state_only_inside_writable_export(plan):
    server = {"kit": "nfs", "state": "/srv/files/state", "exports": ["/srv/files 10.0.0.0/16(rw)"]}
    assert "clients can change the `state`" in plan(server, ("0.7.0", "0.7.0"), "0.8.0")
    outside = {**server, "state": "/srv/state"}
    assert "clients can change the `state`" not in plan(outside, ("0.7.0", "0.7.0"), "0.8.0")


@pytest.mark.parametrize(("affinity", "is_named"), [("client", True), ("active", False)])
def test_plan_names_the_port_of_shared_affinity(plan, monkeypatch, affinity, is_named):
    pool = f'[pool.web]\nmembers = ["10.0.1.9:80"]\naffinity = "{affinity}"\n'
    monkeypatch.setitem(globals(), "BASE", BASE + pool)
    output = plan({"kit": "haproxy", "listen": ["10.1.0.10:80"], "pool": "web"})
    assert ("`peer_port` of shop" in output) == is_named
