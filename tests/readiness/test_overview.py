"""Tests the list that `kage ready --list` prints."""

import json
from argparse import Namespace
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.api.requests.files import FileReport, FileRequest, Requirement
from agent.cli.show.needs import show_needs
from agent.readiness.comparison.compared_list import ComparedList
from agent.readiness.comparison.needs import Fingerprint, OwnerNeeds
from agent.readiness.comparison.scope import Scope
from agent.readiness.essentials.learning import Learned
from agent.readiness.essentials.need_list import Subject
from agent.readiness.essentials.overview import describe_needs
from agent.readiness.essentials.owner import Essentials
from agent.readiness.essentials.units import Listener, UnitNeeds
from agent.readiness.essentials.used_owner import UsedPaths
from agent.readiness.files.service import ConfigFiles
from tests.readiness.test_readiness import pair
from tests.support.in_process_agent import PEER
from tests.support.waiting import on_loop


def test_list_has_each_item_once_and_nothing_that_is_exempt():
    unit = UnitNeeds(tag="web", unit="web", programs=["/opt/web/run"], listeners=[Listener("0.0.0.0", 80)])
    arguments = {"web": ["/run/web/pid", "/run/web/socket", "/srv/data/"]}
    subject = Subject(
        name="app",
        owner="a",
        units=[unit],
        scope=Scope([Path("/opt/own")], [Path("/srv/data")]),
        used=UsedPaths(learned=Learned(opened=["/opt/table", "/opt/own/key"], arguments=arguments)),
        listed=ComparedList(declared=["/etc/web/**"]),
    )
    users = [Fingerprint("web", "user", "web", "uid 800"), Fingerprint("web", "user", "dynamic", "absent")]
    needs = OwnerNeeds(users, {}, 0, declared=["/etc/web/**"])
    assert describe_needs(subject, needs, Essentials()) == [
        Requirement("user web", "has the owner's ID", "web relies on it"),
        Requirement("/etc/web/**", "has the owner's contents", "a unit or its package declares it"),
        Requirement("port 80", "is free", "the unit listens on it"),
        Requirement("/opt/web/run", "is executable", "the unit runs it"),
        Requirement("/opt/table", "exists", "the unit has it open or mapped"),
        Requirement("/run/web", "is a directory", "the unit's command line names it, or a file in it"),
    ]


@pytest.mark.slow
@on_loop
async def test_standby_lists_the_owners_compared_files(tmp_path):
    (file := tmp_path / "app.conf").write_text("setting")
    async with pair(tmp_path) as agents:
        owner, _ = (ConfigFiles(agent.context, agent.readiness.application_files) for agent in agents)
        agents[0].readiness.needs._files = lambda _name: [file]
        (name,) = agents[0].node.context.machines
        report = await owner.submit(PEER, FileRequest("list", name))
    assert Requirement(str(file), "has the owner's contents", "`compare` lists it") in (
        report.requirements or ()
    ), report.error


@pytest.mark.parametrize("is_reachable", [True, False])
def test_command_asks_the_next_standby_after_an_error(capsys, is_reachable):
    down = FileReport(error="it is down")
    listed = FileReport(requirements=[Requirement("/opt/table", "exists", "it is open")])
    client = Mock(files=lambda node, _request: listed if node == "c" and is_reachable else down)
    code = show_needs(Namespace(json=True), client, Mock(nodes=["a", "b", "c"], owner="a"))
    printed = capsys.readouterr()
    if is_reachable:
        assert (code, [entry["item"] for entry in json.loads(printed.out)]) == (0, ["/opt/table"])
    else:
        assert (code, "b: it is down; c: it is down" in printed.err) == (1, True)
