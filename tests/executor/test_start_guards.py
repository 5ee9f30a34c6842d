"""Tests which units get a start guard, and that a guard never outlives its resource unmentioned."""

import subprocess
from pathlib import Path

import pytest

from agent.config.diff import diverged_hierarchies
from agent.config.load import parse
from agent.config.model import Config
from agent.core.ids import NodeId
from agent.doctor import leftovers
from agent.executor.starts.start_guards import describe_abandoned_guards, list_managed_units
from recovery_kits.registry import kits
from recovery_kits.systemd import guard
from tests.machines.machine import PROJECT

CLUSTER = """
[cluster]
name = "shop"
key_file = "/etc/kagemusha/cluster.key"
quorum = "none"
workers = ["w"]
[comm_path.main]
priority = 1
a = "10.0.1.1"
b = "10.0.1.2"
w = "10.0.1.3"
"""
WEB = 'web = { kit = "systemd", unit = "web.service" }'
UNGUARDED = WEB.replace(" }", ", guard = false }")
DATABASE = 'db = { kit = "postgresql", data = "/srv/db", unit = "db.service" }'
OTHER = 'other = { kit = "systemd", unit = "srv.mount" }'


def configure(resource: str, nodes: str = '"a", "b"') -> Config:
    hierarchy = f"[hierarchy.app]\nnodes = [{nodes}]\n[hierarchy.app.resource]\n{OTHER}\n{resource}\n"
    return parse(CLUSTER + hierarchy, Path(), kits())


def test_default_guard_is_the_same_resource_as_a_written_one() -> None:
    derived = configure(WEB)
    assert derived.resources == configure(WEB.replace(" }", ", guard = true }")).resources
    assert diverged_hierarchies(configure(UNGUARDED).cluster, derived.cluster) == ()


@pytest.mark.parametrize(("key", "is_guarded"), [("", False), (", guard = true", True)])
def test_unit_of_a_pool_is_guarded_only_on_request(key: str, *, is_guarded: bool) -> None:
    pool = f'[pool.shop]\nnodes = ["w"]\nresource.app = {{ kit = "systemd", unit = "app.service"{key} }}'
    units = list_managed_units(configure(pool))
    assert [unit.is_guarded for unit in units if unit.node == "w"] == [is_guarded]


@pytest.mark.parametrize(
    ("before", "after", "nodes", "abandoned"),
    [
        pytest.param(WEB, "", '"a", "b"', "web.service stays on a, b", id="deleted"),
        pytest.param(WEB, WEB, '"a"', "web.service stays on b ", id="node removed"),
        pytest.param(WEB, WEB.replace("web.", "www."), '"a", "b"', "web.service stays", id="other unit"),
        pytest.param(
            DATABASE, DATABASE.partition(", unit")[0] + " }", '"a", "b"', "db.service", id="no unit"
        ),
        pytest.param(WEB, WEB.replace("web =", "www ="), '"a", "b"', "", id="renamed"),
        pytest.param(WEB, UNGUARDED, '"a", "b"', "", id="the kit removes the guard"),
        pytest.param(UNGUARDED, "", '"a", "b"', "", id="never guarded"),
    ],
)
def test_change_names_each_guard_that_it_abandons(
    before: str, after: str, nodes: str, abandoned: str
) -> None:
    warnings = list(describe_abandoned_guards(configure(before), configure(after, nodes)))
    assert [abandoned in text and "run: rm -f" in text for text in warnings] == [True] * bool(abandoned)


@pytest.fixture
def units(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide a unit directory with the guards of web.service, and of a timer that covers its service."""
    monkeypatch.setattr(guard, "UNITS", tmp_path)
    for covered, unit in (("web.service",) * 2, ("job.timer",) * 2, ("job.service", "job.timer")):
        (tmp_path / f"{covered}.d").mkdir()
        (tmp_path / f"{covered}.d/{guard.PREFIX}{unit}.conf").touch()
    return tmp_path


def test_doctor_names_only_the_guard_without_a_resource(units: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leftovers, "STATE_DIR", units / "state")
    monkeypatch.setattr("agent.system.files.leftovers.MAIN_DIRECTORY", units / "leftovers")
    (verdict,) = leftovers.check_leftovers(leftovers.find_leftovers(configure(WEB), NodeId("a")))
    assert guard.describe_removal("job.timer") in verdict.remedy


def test_removal_of_the_package_names_the_remaining_guards(units: Path) -> None:
    script = (PROJECT / "packages/scripts/common.sh").read_text()
    stubs = "systemctl() { :; }; protects_services() { false; }; was_running=$0"

    def remove_package(directory: Path) -> list[str]:
        text = f"{script.replace('/etc/systemd/system', str(directory))}\n{stubs}\nretire_agent"
        done = subprocess.run(["sh", "-ec", text, units / "flag"], capture_output=True, text=True, check=True)
        return done.stderr.splitlines()

    assert remove_package(units)[1:3] == ["kagemusha: job.timer", "kagemusha: web.service"]
    assert remove_package(units / "empty") == []
