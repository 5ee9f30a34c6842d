"""Tests that `kage upgrade --plan` lists the defaults that release 0.7.0 does not derive."""

import tomllib
from unittest.mock import AsyncMock, Mock

import pytest

from agent.cli.common import derived_settings
from agent.guided.steps import StepError
from agent.readiness.jobs.finder import JobFinder
from recovery_kits.contract import Finding
from tests.cli.setup.test_required_actions import UNIT, plan

__all__ = ["plan"]

NFS = {"kit": "nfs", "exports": ["/srv/files 10.0.0.0/8(rw)"], "state": "/srv/state"}
DOWNGRADE = (("0.8.0", "0.8.0"), "0.7.0")
ADD = "# Add before downgrading: "


@pytest.fixture(autouse=True)
def declared(monkeypatch):
    find = Mock(return_value=["/etc/default/shop", "/etc/shop/**"])
    monkeypatch.setattr(derived_settings, "compare_entries", find)
    monkeypatch.setattr(derived_settings, "local_node", lambda *_: "db-02")
    return find


def list_additions(output):
    return [line.removeprefix(ADD) for line in output.splitlines() if line.startswith(ADD)]


def test_upgrade_plan_lists_new_guards_files_and_grace_periods(plan):
    output = plan(UNIT)
    assert "app will get a start guard for shop.service" in output
    assert "differs in /etc/default/shop, /etc/shop/**, which the units on db-02 declare" in output
    assert "grace period of shop will be 90s instead of 15s" in plan(NFS)
    assert not list_additions(output)


@pytest.mark.parametrize("versions", [(), DOWNGRADE])
@pytest.mark.parametrize(
    "resource", [UNIT | {"guard": True}, UNIT | {"guard": False}, NFS | {"grace": "15s"}]
)
def test_plan_omits_what_the_file_states(plan, resource, versions):
    output = plan(resource, *versions, compare=["/etc/shop/**"], may_differ=["/etc/default/shop"])
    assert not [text for text in ("start guard", "differs in", "grace period", ADD) if text in output]


def test_plans_list_the_default_order_unless_the_file_states_it(plan):
    data = {"resource.data": {"kit": "filesystem", "device": "/dev/sdb", "mount_point": "/srv/data"}}
    assert "app will start shop after data." in plan(UNIT, **data)
    addition = 'depends_on = ["data"] in [hierarchy.app.resource.shop]'
    assert addition in list_additions(plan(UNIT, *DOWNGRADE, **data))
    ordered = UNIT | {"depends_on": ["data"]}
    assert "after data" not in plan(ordered, **data)
    assert addition not in plan(ordered, *DOWNGRADE, **data)


def test_downgrade_plan_lists_keys_that_end_the_list(plan):
    guard, compare = list_additions(plan(UNIT, *DOWNGRADE, compare=["/opt/run.sh"]))
    assert guard == "guard = true in [hierarchy.app.resource.shop]"
    keys = tomllib.loads(compare.partition(" in [hierarchy.app]")[0])
    assert keys == {"compare": ["/opt/run.sh", "/etc/default/shop", "/etc/shop/**"]}
    assert not list_additions(plan(UNIT | {"guard": True}, *DOWNGRADE, **keys))
    assert list_additions(plan(NFS, *DOWNGRADE)) == ['grace = "90s" in [hierarchy.app.resource.shop]']


@pytest.mark.parametrize("versions", [(), DOWNGRADE])
def test_plan_says_where_to_run_it_if_the_units_cannot_be_inspected(plan, declared, versions):
    declared.side_effect = StepError("systemd does not respond")
    assert "run this command as root on db-01 or db-02 (systemd does not" in plan(UNIT, *versions)


def test_only_the_upgrade_plan_lists_unguarded_jobs(plan, monkeypatch):
    hazard = ("job", Finding("/etc/cron.d/shop:1 has no guard", "guard it"))
    monkeypatch.setattr(JobFinder, "find_hazards", AsyncMock(return_value=[hazard]))
    assert "app: /etc/cron.d/shop:1 has no guard, so a standby will be `not ready`" in plan(UNIT)
    assert "has no guard" not in plan(UNIT, *DOWNGRADE)
