"""Tests for the commands on load balancers and pools (`kage pools`, `classes`, `drain`, `rule`), and for
pools in `kage status`.
"""

import asyncio
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from msgspec import structs

from agent.api.client import AgentClient
from agent.api.errors import Unreachable
from agent.api.reports import AnswerReport, TaskView, WholeStatus
from agent.api.reports.pools import InstanceView
from agent.cli.operate.balancers import PoolEntry, pools_page
from agent.core.messages import AskKit
from agent.terminal.screen import Screen
from tests.api.example_reports import status
from tests.api.fake_agent import FakeAgent
from tests.api.mirror_reports import kit_details
from tests.api.pool_reports import FIRST, SECOND, balancer_details, managed_pool, with_balancer
from tests.cli.conftest import Kage
from tests.support.messages import english

pytestmark = pytest.mark.slow

BALANCER_OUTPUT = """\
shop  served by db-01  lb-web of groupware, 2 requests queued
  BACKEND         STATE  WEIGHT    REQUESTS  IN FLIGHT  RESPONSE TIME
  10.0.3.21:8080  up     1         1200      3 of 50    41 ms          the last backend that is up
  10.0.6.21:8080  down   50% of 1  0         0          -              Connection refused; db-02: up
  rules: closed off
"""

INSTANCES_OUTPUT = """\
shop  1 up (2 to 3)  supervised, load 61%, coordinated by db-01
  NODE    INSTANCE  BACKEND  WEIGHT    IN FLIGHT  CPU  FREE
  app-01  up        up       1         3 of 50    48%  2210 MiB
  app-02  failed    down     50% of 1  0          12%  1930 MiB  exited with 1
  app-03  -         -        -         -          3%   3411 MiB
  app-04  stopped   -        -         -          -    -         node unreachable

"""

CLASSES_OUTPUT = """\
shop  served by db-01
  CLASS   IMPORTANCE  GOAL     REQUESTS  REFUSED  WAIT   SERVICE  ON TIME, LAST 5 MIN
  orders  1           1250 ms  100       0        12 ms  140 ms   99 %
  (none)  -           -        900       300      -      -        -
"""


@pytest.fixture
def agent(agent: FakeAgent) -> FakeAgent:
    """Return an agent whose load balancer on db-01 cannot reach the second backend."""
    agent.statuses = [with_balancer(status())]
    agent.details = {
        "db-01": kit_details(**balancer_details("down", "Connection refused")),
        "db-02": kit_details(**balancer_details()),
    }
    return agent


def kit_commands(agent: FakeAgent) -> list[tuple[str | None, str, dict[str, str]]]:
    """Return the node, subcommand and arguments of each command that was sent to a kit, except details
    queries.
    """
    asked = [each for each in agent.commands if isinstance(each, AskKit) and each.verb != "details"]
    assert len({dict(each.arguments)["version"] for each in asked}) == 1
    return [
        (each.node, each.verb, {key: value for key, value in each.arguments if key != "version"})
        for each in asked
    ]


def test_pools_shows_backend_states_from_owner_and_peer_differences(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("pools") == 0
    assert capsys.readouterr().out == BALANCER_OUTPUT
    agent.details["db-01"] = AnswerReport(accepted=False, text="db-01 didn't answer")
    assert kage("pools") == 0
    assert "  db-01 didn't answer" in capsys.readouterr().out


def test_pools_shows_instances_with_their_backend_state(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    pool = managed_pool("exited with 1", load=0.61)
    first, second, *others = pool.instances
    instances = [structs.replace(first, member=FIRST), structs.replace(second, member=SECOND), *others]
    agent.pool_snapshots = [[structs.replace(pool, instances=instances)]]
    assert kage("pools") == 0
    assert capsys.readouterr().out == INSTANCES_OUTPUT + BALANCER_OUTPUT


@pytest.mark.parametrize("name", ["shop", "batch"], ids=["balanced", "without a load balancer"])
def test_pools_json_suffices_to_render_the_text(
    name: str, agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    pool = managed_pool("exited with 1", load=0.61)
    first, *others = pool.instances
    instances = [structs.replace(first, member=FIRST, drain="sessions"), *others]
    agent.pool_snapshots = [[structs.replace(pool, name=name, instances=instances, rolling="halted: x")]]
    assert kage("pools") == 0
    text = capsys.readouterr().out
    assert kage("pools", "--json") == 0
    entries = msgspec.json.decode(capsys.readouterr().out, type=list[PoolEntry])
    assert [entry.name for entry in entries] == list(dict.fromkeys(["shop", name]))
    balanced = [entry for entry in entries if entry.tag]
    Screen.for_stdout().show(pools_page(balanced, [entry.managed for entry in entries if entry.managed]))
    assert capsys.readouterr().out == text
    assert "2210 MiB" in text


def test_classes_shows_statistics_of_each_request_class(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("classes") == 0
    assert capsys.readouterr().out == CLASSES_OUTPUT


def test_drain_is_sent_to_every_node(agent: FakeAgent, kage: Kage) -> None:
    assert kage("drain", "10.0.6.21", "--for", "2h") == 0
    wanted = {"name": SECOND, "now": "no", "for_s": "7200.0"}
    assert kit_commands(agent) == [("db-01", "drain", wanted), ("db-02", "drain", wanted)]
    agent.commands.clear()
    assert kage("drain", SECOND, "--end") == 0
    assert kit_commands(agent) == [
        (node, "end-drain", {"name": SECOND, "now": "no"}) for node in ("db-01", "db-02")
    ]


def test_pool_selected_by_rule_is_shown_and_can_be_drained(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    members = [{"name": each, "state": "up"} for each in (FIRST, "10.0.3.30:80")]
    details = kit_details(**balancer_details(), others=[{"pool": "images", "members": members}])
    agent.details = {"db-01": details, "db-02": details}
    assert kage("pools") == 0
    assert "10.0.3.30:80" in capsys.readouterr().out.partition("images  served by db-01  lb-web")[2]
    for member in ("10.0.3.30:80", FIRST):
        agent.commands.clear()
        assert kage("drain", member) == 0
        assert [(node, asked["name"]) for node, _, asked in kit_commands(agent)] == [
            ("db-01", member),
            ("db-02", member),
        ]


@pytest.mark.usefixtures("agent")
def test_draining_last_healthy_backend_prints_warning(kage: Kage, capsys: pytest.CaptureFixture[str]) -> None:
    for arguments, warns in (((FIRST,), True), ((SECOND,), False), ((FIRST, "--end"), False)):
        assert kage("drain", *arguments) == 0
        assert ("no other backend of shop is up" in capsys.readouterr().out) is warns


@pytest.mark.parametrize(("state", "is_last"), [("up", False), ("draining", True), ("down", True)])
def test_last_healthy_backend_is_marked_before_its_drain(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], *, state: str, is_last: bool
) -> None:
    agent.details = {
        "db-01": kit_details(**balancer_details(state)),
        "db-02": kit_details(**balancer_details()),
    }
    assert kage("pools") == 0
    marked = [line for line in capsys.readouterr().out.splitlines() if "the last backend" in line]
    assert [line.split()[0] for line in marked] == [FIRST] * is_last


def test_rule_switch_is_sent_to_every_node(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("rule", "closed", "on", "--for", "2h") == 0
    wanted = {"name": "closed", "on": "yes", "for_s": "7200.0"}
    assert kit_commands(agent) == [("db-01", "rule", wanted), ("db-02", "rule", wanted)]
    assert kage("rule", "clsed", "on") == 1
    assert "hint: available rules: closed" in capsys.readouterr().err


@pytest.mark.parametrize(("absent", "code"), [("db-02", 0), ("db-01", 1)])
def test_drain_succeeds_without_standby_that_will_catch_up(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], *, absent: str, code: int
) -> None:
    async def command(asked: Any) -> AnswerReport:
        return AnswerReport(accepted=False, text="lost") if asked.node == absent else await original(asked)

    original = agent.command
    with patch.object(agent, "command", command):
        assert kage("drain", SECOND) == code
    assert f"{absent}: lost" in "".join(capsys.readouterr())


@pytest.mark.parametrize(("stage", "code"), [("done", 0), ("", 1)])
def test_drain_wait_ends_when_owner_reports_done(agent: FakeAgent, kage: Kage, stage: str, code: int) -> None:
    for node, drain in (("db-01", stage), ("db-02", "requests")):
        agent.details[node] = kit_details(pool="shop", members=[{"name": FIRST, "drain": drain}])
    assert kage("drain", FIRST, "--wait") == code
    assert kage("drain", FIRST, "--wait", "--end") == 2


def test_drain_wait_survives_agent_restart(agent: FakeAgent, kage: Kage) -> None:
    agent.details["db-01"] = kit_details(pool="shop", members=[{"name": FIRST, "drain": "done"}])
    original, errors = AgentClient.pools, [Unreachable("no agent is listening")]

    def pools(client: AgentClient) -> Any:
        if errors:
            raise errors.pop()
        return original(client)

    with (
        patch.object(AgentClient, "pools", pools),
        patch("agent.cli.operate.balancers.DRAIN_POLL_INTERVAL_S", 0),
    ):
        assert kage("drain", FIRST, "--wait") == 0
    assert not errors


def test_drain_succeeds_while_standby_is_silent(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    async def command(asked: Any) -> AnswerReport:
        if asked.node == "db-02" and asked.verb == "drain":
            await asyncio.Event().wait()
        return await original(asked)

    original = agent.command
    with (
        patch.object(agent, "command", command),
        patch("agent.server.routes.balancers.COMMAND_TIMEOUT_S", 0.5),
    ):
        assert kage("drain", SECOND) == 0
    assert "db-02: the node did not respond in time" in capsys.readouterr().out


def test_drain_reports_failed_node_and_unknown_backend(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.response = AnswerReport(accepted=False, text="it is away")
    assert kage("drain", FIRST, "--now") == 1
    assert "the command failed on some nodes (db-01: it is away" in capsys.readouterr().err
    assert kage("drain", "10.0.9.9") == 1
    assert f"hint: backends to choose from: {FIRST}, {SECOND}" in capsys.readouterr().err


@pytest.mark.parametrize(
    "words",
    [
        ("in-service", "shop"),
        ("out-of-service", "shop"),
        ("explain", "shop"),
        ("plan", "node-lost", "app-01"),
    ],
)
def test_hierarchy_and_node_commands_reject_pool_or_worker_name(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str], words: tuple[str, ...]
) -> None:
    agent.statuses = [structs.replace(status(), pools=["shop"], workers=["app-01"])]
    assert kage(*words) == 1
    what = (
        "shop is a pool, not a hierarchy. Use `kage pools`"
        if "shop" in words
        else "app-01 is a worker node, which runs only pool instances"
    )
    assert what in capsys.readouterr().err
    assert not agent.commands


def test_status_names_pools_and_workers(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [structs.replace(status(), pools=["shop"], workers=["app-01", "app-02"])]
    assert kage("status") == 0
    assert "Pools: shop; workers: app-01, app-02 (see `kage pools`)" in capsys.readouterr().out


def test_status_reports_pool_problems_lost_workers_and_pending_approvals(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    lost = InstanceView(node="app-02", belongs=True, state="lost")
    well = managed_pool(least=1)
    ill = structs.replace(
        well, least=2, instances=[well.instances[0], lost], halted=True, rolling="halted: it failed on app-01"
    )
    agent.statuses = [structs.replace(status(), pools=["shop"], workers=["app-01", "app-02"])]
    agent.pool_snapshots = [[structs.replace(well, instances=well.instances[:3])], [ill]]
    assert kage("status") == 0
    calm = capsys.readouterr().out
    question = "Start an instance of shop on app-03, because app-02 is unreachable?"
    agent.pending_tasks = [
        TaskView(number=4711, node="db-01", question=question),
        TaskView(number=4712, node="db-01", question="groupware has a line of its own", confirms="groupware"),
    ]
    assert kage("status") == 0
    told = capsys.readouterr().out
    assert [line for line in told.splitlines() if line not in calm.splitlines()] == [
        "Degraded: the worker app-02 is unreachable.",
        f"  {english('advice.start-worker', node='app-02')} app-02$ systemctl status kagemusha",
        "  - shop is below its minimum size: 1 of 2 required instances are up",
        "Degraded: shop: the rolling change halted: it failed on app-01.",
        f"Degraded: {question} Run: kage accept 4711, or kage deny 4711",
    ]
    assert kage("status", "--json") == 0
    report = msgspec.json.decode(capsys.readouterr().out, type=WholeStatus)
    assert (report.instances, report.tasks) == ([ill], agent.pending_tasks)


def test_status_reports_down_backends_and_unavailable_pool(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    def said(first: str, second: str) -> list[str]:
        members = [{"name": FIRST, "state": first}, {"name": SECOND, "state": second}]
        agent.details["db-01"] = kit_details(pool="shop", members=members)
        assert kage("status") == 0
        return [
            line for line in capsys.readouterr().out.splitlines() if line.startswith(("Degraded", "Down"))
        ]

    assert said("up", "drained") == []
    assert said("up", "down") == [f"Degraded: shop: backend {SECOND} is down."]
    assert said("draining", "down") == [
        "Down: groupware cannot serve clients, because the pool shop has no healthy backend."
    ]


def test_status_on_worker_omits_standby_for_pool_instance(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [structs.replace(status(), pools=["groupware"])]
    assert kage("status") == 0
    lines = capsys.readouterr().out.splitlines()
    assert f"groupware is {english('headline.in-service', node='db-01')}" in lines


def test_worker_rejects_in_service_for_pool_instance(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    held = structs.replace(status().hierarchies[0], owner=None, held=True)
    agent.statuses = [structs.replace(status(held), pools=["groupware"])]
    assert kage("status") == 0
    said = capsys.readouterr().out
    assert english("headline.no-instance") in said
    assert "kage start" not in said
    assert kage("in-service", "groupware") == 1
    assert "kage pool start groupware --node db-01" in capsys.readouterr().err
    assert not agent.commands


def test_pool_roll_fails_if_it_halts_immediately(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    waits = structs.replace(managed_pool(), rolling="2 left", left=2)
    halted = structs.replace(waits, rolling="halted: no other node is free", halted=True)
    agent.pool_snapshots = [[managed_pool()], [waits], [halted]]
    assert kage("pool", "roll", "shop") == 1
    assert "shop: the rolling change halted: no other node is free" in capsys.readouterr().err


def test_pool_roll_returns_once_first_step_starts(agent: FakeAgent, kage: Kage) -> None:
    first, *others = managed_pool().instances
    begun = structs.replace(
        managed_pool(), instances=[structs.replace(first, belongs=False), *others], left=2
    )
    agent.pool_snapshots = [[managed_pool()], [begun], [structs.replace(begun, halted=True)]]
    assert kage("pool", "roll", "shop") == 0


def test_pools_explains_missing_gateways_while_the_owner_is_silent(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.details = {
        "db-01": AnswerReport(accepted=False, text="db-01 is unreachable"),
        "db-02": kit_details(**balancer_details(), is_standby_gateway=True),
    }
    assert kage("pools") == 0
    output = capsys.readouterr().out
    assert "gateways: unknown until the agent on db-01 reports; the counts are db-02's alone" in output
    assert "  db-01 is unreachable" in output.splitlines()
