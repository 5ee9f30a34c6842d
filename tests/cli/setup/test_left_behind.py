"""Tests that `kage upgrade --plan` lists the data that would stay behind."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec import structs

from agent.cli.common import left_behind
from agent.readiness.left_behind.state import State
from agent.readiness.left_behind.units import LeftBehind, StateSearch
from tests.api import example_reports
from tests.cli.setup.test_required_actions import UNIT, plan

__all__ = ["plan"]

DISK = {"kit": "filesystem", "device": "/dev/sdz", "mount_point": "/srv/shop"}


@pytest.fixture(autouse=True)
def as_root_on_owner(monkeypatch):
    monkeypatch.setattr(left_behind, "os", SimpleNamespace(geteuid=lambda: 0))
    view = structs.replace(example_reports.hierarchy(), name="app")
    monkeypatch.setattr(example_reports, "hierarchy", lambda: view)


def test_plan_lists_the_state_of_a_unit_and_omits_a_stateless_one(plan, monkeypatch):
    monkeypatch.setattr(StateSearch, "in_unit", search := AsyncMock(return_value=LeftBehind()))
    assert "stay behind" not in plan(UNIT)
    search.return_value = LeftBehind([State(Path("/var/lib/shop"), Path("/var/lib/shop/orders"))])
    output = plan(UNIT)
    assert "keeps state in /var/lib/shop on db-01" in output
    assert "`kage ready app --accept /var/lib/shop`" in output


def test_plan_lists_a_filesystem_that_nothing_brings_unless_it_is_accepted(plan):
    assert "unless shop is the same storage" in plan(DISK)
    assert "same storage" not in plan(DISK, may_differ=["/srv/shop"])


def test_plan_without_root_says_where_to_list_the_data(plan, monkeypatch):
    monkeypatch.setattr(left_behind, "os", SimpleNamespace(geteuid=lambda: 1_000))
    assert "run this command as root on db-01" in plan(UNIT)
