"""Tests for `kage upgrade --plan`, which upgrades standbys first and skips nodes that already have the
version.
"""

import json

import pytest
from msgspec import structs

from agent.api.reports import StatusReport
from agent.config.additions import RELEASED_VERSIONS
from agent.server.views.upgrade_plan import package_release
from tests.api.example_reports import hierarchy, peer, status
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage
from tests.released.checkout import VERSIONS
from tests.support.new_syntax import declare_new_key

DEB, RPM = "kagemusha_0.9.0~rc1-1+py3.11_amd64.deb", "/root/kagemusha-0.9.0-1+py3.11.x86_64.rpm"


@pytest.mark.parametrize(("owner", "order"), [("db-01", ["db-02", "db-01"]), ("db-02", ["db-01", "db-02"])])
def test_upgrade_plan_lists_standby_before_owner(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str], owner: str, order: list[str]
) -> None:
    agent.statuses = [status(hierarchy(owner))]
    assert kage("upgrade", "--plan", "--json") == 0
    assert [step["node"] for step in json.loads(capsys.readouterr().out)] == order


def test_upgrade_plan_uses_package_manager_matching_file(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("upgrade", "--plan", DEB) == 0
    output = capsys.readouterr().out
    lines = output[output.index("# db-02, ") :].splitlines()
    assert lines[0].startswith("# db-02, 0.8.0, runs no hierarchies")
    assert lines[1:3] == [f"apt install ./{DEB}", "kage status"]
    assert lines[3].startswith("# db-01, 0.8.0, runs groupware")
    assert kage("upgrade", "--plan", RPM) == 0
    assert f"dnf install {RPM}" in capsys.readouterr().out.splitlines()


@pytest.mark.parametrize(
    ("directory", "expected"), [("dist", "./dist"), ("../dist", "../dist"), ("/a", "/a")]
)
def test_upgrade_plan_names_package_so_that_apt_takes_it_for_a_file(kage, agent, capsys, directory, expected):
    assert kage("upgrade", "--plan", f"{directory}/{DEB}") == 0
    assert f"apt install {expected}/{DEB}" in capsys.readouterr().out.splitlines()


def test_upgrade_plan_skips_upgraded_or_unreachable_node_with_reason(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    before = status()
    mine = next(each for each in before.nodes if each.name == "db-01")
    for other, why in (
        (structs.replace(peer(), version="0.9.0rc1"), "the node already runs this version"),
        (peer("lost", "dead"), "the node's agent is unreachable; upgrade the node when it is back"),
    ):
        agent.statuses = [structs.replace(before, nodes=[mine, other])]
        assert kage("upgrade", "--plan", DEB, "--json") == 0
        steps = json.loads(capsys.readouterr().out)
        assert [(step["why_not"], bool(step["commands"])) for step in steps] == [(why, False), ("", True)]


@pytest.mark.parametrize(
    ("installed", "command"),
    [(1, "apt install ./"), (20270110, None), (20270311, "apt install --allow-downgrades ./"), (0, None)],
)
def test_upgrade_plan_compares_the_builds_of_one_version(kage, agent, capsys, installed, command):
    package, before = "kagemusha_0.9.0-20270110+py3.15_amd64.deb", status()
    builds = {"db-01": 20270110, "db-02": installed}
    nodes = [structs.replace(node, version="0.9.0", build=builds[node.name]) for node in before.nodes]
    agent.statuses = [structs.replace(before, nodes=nodes)]
    assert kage("upgrade", "--plan", package, "--json") == 0
    standby, owner = json.loads(capsys.readouterr().out)
    assert (standby["build"], standby["commands"][:1]) == (installed, [command + package] if command else [])
    assert owner["commands"] == []


def test_upgrade_plan_lists_only_transient_warnings_as_blockers(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(warnings=[*agent.config().notes, "the arbiter is unavailable"])]
    assert kage("upgrade", "--plan", DEB) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [each for each in lines if "Resolve before" in each] == [
        "# Resolve before upgrading: the arbiter is unavailable"
    ]


def with_versions(*versions: str, standing: str = "alive") -> StatusReport:
    """Return the status in which db-01 and its peer db-02 have the given versions."""
    own, other = status().nodes
    nodes = [
        structs.replace(own, version=versions[0]),
        structs.replace(other, version=versions[1], standing=standing),
    ]
    return structs.replace(status(), nodes=nodes)


@pytest.mark.parametrize("package", [(DEB,), ()])
@pytest.mark.parametrize(
    ("versions", "older"),
    [(("0.7.0", "0.8.0"), "db-01"), (("0.8.0", "0.1.dev2013+g6b329d11"), "db-02")],
)
def test_plan_beside_an_older_agent_gives_both_ways_and_no_commands(
    kage, agent, capsys, package, versions, older
):
    agent.statuses = [with_versions(*versions)]
    assert kage("upgrade", "--plan", *package) == 0
    lines = capsys.readouterr().out.splitlines()
    assert f"cannot be upgraded node by node, because a release before 0.8.0 runs on {older}." in lines[0]
    assert lines[1].startswith("# Way 1: Upgrade every node and worker to 0.8.0")
    assert lines[2].startswith("# Way 2: Stop ALL agents")
    assert [line for line in lines if not line.startswith("#")] == []
    assert kage("upgrade", "--plan", *package, "--json") == 0
    captured = capsys.readouterr()
    assert [step["commands"] for step in json.loads(captured.out)] == [[], []]
    assert "Stop ALL agents" in captured.err


@pytest.mark.parametrize(
    ("report", "package"),
    [
        (with_versions("0.8.0", "0.7.0", standing="lost"), DEB),
        (with_versions("0.8.0", "", standing="never-heard"), DEB),
        (with_versions("0.8.0.dev17+g22ce8f85", "0+unknown"), DEB),
        (with_versions("0.7.0", "0.4.0"), "kagemusha_0.8.0-1+py3.11_amd64.deb"),
    ],
)
def test_plan_has_commands_unless_a_running_agent_is_too_old_for_the_package(
    kage, agent, capsys, report, package
):
    agent.statuses = [report]
    assert kage("upgrade", "--plan", package) == 0
    assert f"apt install ./{package}" in capsys.readouterr().out.splitlines()


@pytest.mark.parametrize("version", ["0.7.0", "0.1~~dev2013+g6b329d117"])
def test_plan_refuses_a_downgrade_that_skips_the_previous_release(kage, agent, capsys, version):
    agent.statuses = [with_versions("0.9.0", "0.8.0")]
    assert kage("upgrade", "--plan", f"kagemusha_{version}-1+py3.11_amd64.deb") == 0
    output = capsys.readouterr().out
    assert "Downgrade every node to 0.8.0 first" in output
    assert "apt install" not in output


NEW_SETTINGS = """
[notify.pager]
kind = "script"
command = ["/bin/true"]
include_output = true
"""


@pytest.mark.parametrize(
    ("version", "unsupported"),
    [("0.8.0", {"notify.pager.include_output"}), ("0.10.0", set()), ("renamed", set())],
)
def test_plan_for_older_package_lists_unsupported_settings_and_checks_readiness(
    kage, agent, capsys, monkeypatch, version, unsupported
):
    declare_new_key(monkeypatch, "include_output")
    monkeypatch.setattr("tests.api.fake_agent.TEXT", NEW_SETTINGS)
    nodes = [structs.replace(node, version="0.9.0") for node in status().nodes]
    agent.statuses = [structs.replace(status(), nodes=nodes)]
    package = f"./kagemusha_{version}-1+py3.11_amd64.deb"
    assert kage("upgrade", "--plan", package) == 0
    lines = capsys.readouterr().out.splitlines()
    assert {line.partition("does not support ")[2] for line in lines} - {""} == unsupported
    assert ("original file name" in lines[0]) == (version == "renamed")
    for command in (f"apt install --allow-downgrades {package}", "kage ready"):
        assert lines.count(command) == (len(nodes) if unsupported else 0)


@pytest.mark.parametrize("version", VERSIONS.values())
def test_every_recorded_release_has_a_protocol_version(version):
    assert package_release(f"kagemusha_{version}-1+py3.11_amd64.deb")[:2] in RELEASED_VERSIONS


def test_upgrade_without_plan_option_exits_2(kage: Kage, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        kage("upgrade")
    assert ended.value.code == 2
    assert "--plan" in capsys.readouterr().err
