"""Tests that host requests refuse what is not an application's own, and name disks stably."""

import asyncio
import json
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from agent.api.requests.hosts import HostReport, Inspect, Prepare, Revert, Survey
from agent.guided.hosts import actions, system
from agent.guided.hosts.mirror_setup import stable_name
from agent.guided.hosts.service import HOST, HostService


@pytest.fixture(autouse=True)
def no_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "run", Mock(side_effect=AssertionError))


@pytest.mark.parametrize(
    "fields",
    [
        {"action": "run"},
        {"hierarchy": "../app"},
        {"units": ["*.service"]},
        {"directories": ["data"]},
        {"argv": []},
    ],
)
def test_malformed_request_is_not_decoded(fields: dict[str, object]) -> None:
    with pytest.raises(msgspec.ValidationError):
        HOST.request.decode(json.dumps({"action": "prepare", "hierarchy": "app"} | fields).encode())


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("", "needed on every node"),
        ("state/hosts", "needed on every node"),
        ("link", "is a link"),
        ("file", "not a directory"),
    ],
)
def test_unsuitable_directory_is_refused_before_any_change(tmp_path: Path, name: str, reason: str) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("elsewhere")
    report = actions.execute(Prepare(hierarchy="app", directories=[str(tmp_path / name)]), tmp_path / "state")
    assert reason in report.error
    assert sorted(path.name for path in tmp_path.iterdir()) == ["file", "link"]


def test_unit_of_the_agent_is_refused(tmp_path: Path) -> None:
    assert (
        "needed on every node"
        in actions.execute(Inspect(hierarchy="app", units=["kagemusha.service"]), tmp_path).error
    )


@pytest.mark.parametrize("kind", [Prepare, Revert])
def test_agent_refuses_to_change_a_configured_unit(tmp_path: Path, kind: type[Prepare | Revert]) -> None:
    context = Mock(state_dir=tmp_path)
    resource = SimpleNamespace(tag="web", touches=[SimpleNamespace(name="unit app.service")])
    context.config.cluster.hierarchies = [SimpleNamespace(resources=[resource])]
    report = asyncio.run(
        HostService(context).submit(context.me, kind(hierarchy="other", units=["app.service"]))
    )
    assert report.error == "the unit app.service belongs to the resource web"


@pytest.mark.parametrize(("slow", "other"), [(Survey, Prepare), (Prepare, Survey)])
def test_survey_and_change_do_not_block_each_other(monkeypatch: pytest.MonkeyPatch, slow, other) -> None:
    release, context = threading.Event(), Mock()
    context.config.cluster.hierarchies = []

    def execute(request: object, _state_dir: Path) -> HostReport:
        if isinstance(request, slow):
            release.wait()
        return HostReport()

    async def scenario() -> HostReport:
        service = HostService(context)
        abandoned = asyncio.create_task(service.submit(context.me, slow(hierarchy="app")))
        await asyncio.sleep(0)
        abandoned.cancel()  # The caller's timeout expires, and the thread continues.
        return await service.submit(context.me, other(hierarchy="app"))

    monkeypatch.setattr(actions, "execute", execute)
    try:
        assert asyncio.run(scenario()) == HostReport()
    finally:
        release.set()


def test_unstable_disk_name_is_replaced_by_its_link_if_it_has_one(tmp_path: Path) -> None:
    (tmp_path / "nvme-vol53").symlink_to("/dev/nvme53n1")
    assert stable_name("/dev/nvme53n1", tmp_path) == str(tmp_path / "nvme-vol53")
    assert stable_name("/dev/nvme54n1", tmp_path) == "/dev/nvme54n1"
