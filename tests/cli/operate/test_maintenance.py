"""Tests for `kage maintenance`: the record that it sends to the agent, and the condition that it waits
for.
"""

import pytest
from msgspec import structs

from agent.api.reports import HierarchyView, MaintenanceView, StatusReport
from agent.core.messages import Maintain, Maintenance
from tests.api.example_reports import hierarchy, peer, resources, status
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage

STOPPED = hierarchy(None, ("stopped", "stopped"), tree=resources("OSU", "OSU"))


def sent_record(agent: FakeAgent) -> Maintenance:
    (command,) = agent.commands
    assert isinstance(command, Maintain)
    return command.word


def in_maintenance(view: HierarchyView, *pending_nodes: str) -> StatusReport:
    known = MaintenanceView(until_time=1.0, since_time=0.0, unheard=list(pending_nodes))
    return status(structs.replace(view, maintenance=known))


def test_maintenance_on_resource_covers_hierarchy_and_waits_for_all_nodes(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(), in_maintenance(hierarchy(), "db-02"), in_maintenance(hierarchy())]
    assert kage("maintenance", "on", "ip-vip", "--for", "2h", "--why", "new disks") == 0
    word = sent_record(agent)
    assert (word.hierarchy, word.node, word.why) == ("groupware", None, "new disks")
    assert word.until_ms - word.since_ms == 7_200_000
    assert len(agent.statuses) == 1
    assert capsys.readouterr().out == "begun\n"


def test_maintenance_with_stop_waits_until_hierarchy_is_stopped(kage: Kage, agent: FakeAgent) -> None:
    agent.statuses = [status(), in_maintenance(hierarchy()), in_maintenance(STOPPED)]
    assert kage("maintenance", "on", "--all", "--stop") == 0
    assert sent_record(agent).stops
    assert len(agent.statuses) == 1


def test_repeated_maintenance_on_keeps_omitted_options(kage: Kage, agent: FakeAgent) -> None:
    backup = MaintenanceView(until_time=50.0, since_time=0.0, why="cold backup", stops=True)
    agent.statuses = [status(structs.replace(STOPPED, maintenance=backup))] * 2
    assert kage("maintenance", "on", "groupware", "--for", "2d") == 0
    longer = sent_record(agent)
    assert (longer.stops, longer.why, longer.until_ms - longer.since_ms) == (True, "cold backup", 172_800_000)
    agent.commands.clear()
    agent.statuses = [status(structs.replace(STOPPED, maintenance=backup))] * 2
    assert kage("maintenance", "on", "groupware", "--why", "and new disks") == 0
    assert (sent_record(agent).stops, sent_record(agent).why, sent_record(agent).until_ms) == (
        True,
        "and new disks",
        50_000,
    )
    agent.commands.clear()
    agent.statuses = [status(structs.replace(STOPPED, maintenance=backup))] * 2
    assert kage("maintenance", "off", "groupware") == 0
    assert (sent_record(agent).stops, sent_record(agent).until_ms) == (False, 0)


def test_maintenance_off_all_also_ends_node_maintenance(kage: Kage, agent: FakeAgent) -> None:
    known = MaintenanceView(until_time=50.0, since_time=0.0)
    agent.statuses = [status(other=structs.replace(peer(), maintenance=known)), status()]
    assert kage("maintenance", "off", "--all") == 0
    assert (sent_record(agent).node, sent_record(agent).hierarchy, sent_record(agent).until_ms) == (
        "db-02",
        None,
        0,
    )


def test_maintenance_move_names_hierarchy_without_eligible_peer(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(hierarchy(why_not=("", "its disk is full")))]
    assert kage("maintenance", "on", "db-01", "--move", "--timeout", "1ms") == 4
    assert (
        "groupware stays on db-01 until a standby can take over (db-02: its disk is full)"
        in capsys.readouterr().err
    )
    assert sent_record(agent).node == "db-01"


def test_maintenance_off_succeeds_and_names_unreachable_node(
    kage: Kage, agent: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(None, peer("lost", "dead", []))]
    assert kage("maintenance", "off", "groupware") == 0
    assert sent_record(agent).until_ms == 0
    assert "db-02 is unreachable" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "code", "complaint"),
    [
        (("on",), 2, "specify either a node, a hierarchy or --all"),
        (("off", "groupware", "--all"), 2, "specify either a node, a hierarchy or --all"),
        (("on", "grupware"), 1, 'hierarchy or resource is named "grupware"; did you mean "groupware"?'),
        (("on", "db-022"), 1, 'no node, hierarchy or resource is named "db-022"; did you mean "db-02"?'),
        (("on", "db-022", "--move"), 1, 'is named "db-022"; did you mean "db-02"?'),
        (("on", "db-01", "--stop"), 1, "only to hierarchies, but db-01 is a node"),
        (("on", "groupware", "--move"), 1, "applies only to the maintenance of a node"),
        (("on", "groupware", "--for", "9000h"), 1, "between 0 and one year"),
    ],
)
def test_invalid_maintenance_arguments_send_no_command(
    kage: Kage,
    agent: FakeAgent,
    capsys: pytest.CaptureFixture[str],
    words: tuple[str, ...],
    code: int,
    complaint: str,
) -> None:
    assert kage("maintenance", *words) == code
    assert complaint in capsys.readouterr().err
    assert agent.commands == []
