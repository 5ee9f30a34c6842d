"""Tests that `kage protect` refuses an application whose data would stay behind."""

# ruff: noqa: F811 (the fixture)
from unittest.mock import AsyncMock

import pytest

from agent.readiness.left_behind.units import LeftBehind, StateSearch
from tests.protect.test_protect_procedure import MIRRORED, STATELESS, site  # noqa: F401
from tests.readiness.left_behind.host import relocate, write


@pytest.fixture
def state(site, monkeypatch):
    """Provide the directory /var/lib/app of the simulated host, which does not exist yet."""
    relocate(site.folder, monkeypatch)
    return site.folder / "var/lib/app"


def test_state_is_refused_before_any_change_until_the_proposed_data_is_added(site, state):
    write(state, "orders")
    assert f"add --data {state} --mirror DISK; if each" in site.refuse(STATELESS)
    assert f"add --data {state}; if each" in site.refuse(MIRRORED)
    site.succeed(f"{MIRRORED} --data {state}")


def test_accepted_state_is_recorded_in_a_key_of_the_previous_release(site, state):
    write(state, "orders")
    assert f"add --accept {state}" in site.refuse(STATELESS)
    site.succeed(f"{STATELESS} --accept {state}")
    assert site.agents.hierarchies["app"]["may_differ"] == [str(state)]


def test_service_with_only_transient_files_takes_one_command(site, state):
    write(state, "cache/page", "app.log", "app.pid", "app.sock", "tmp/upload")
    assert "without a restart" in site.succeed(STATELESS)


def test_hierarchy_that_cannot_get_a_mirror_is_not_advised_to_add_one(site, state):
    site.succeed(STATELESS)
    write(state.with_name("worker"), "queue")
    assert "run `kage unprotect app --keep-address`" in site.refuse("protect worker --name app")


def test_anonymous_volume_is_refused(site, monkeypatch):
    monkeypatch.setattr(StateSearch, "in_unit", AsyncMock(return_value=LeftBehind(volumes=["/data"])))
    assert "`--volume DIRECTORY:/data`" in site.refuse(STATELESS)


def test_search_that_runs_out_of_time_is_a_note_that_names_the_directory(site, state, monkeypatch):
    monkeypatch.setattr(StateSearch, "in_unit", AsyncMock(return_value=LeftBehind(unfinished=state)))
    assert f"ran out of time in {state}" in " ".join(site.succeed(STATELESS).split())


def test_search_that_fails_is_a_note(site, monkeypatch):
    monkeypatch.setattr(StateSearch, "in_unit", AsyncMock(side_effect=OSError("the disk hangs")))
    assert "could not be examined: the disk hangs" in " ".join(site.succeed(STATELESS).split())
