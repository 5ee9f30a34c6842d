"""Tests for the commands that start, stop, move or recover a service, and for their wait until the target
state is reached.
"""

import json
import re
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import structs

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport, ConditionView, HierarchyView, ResourceOnNode, WaitView
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit, BringInService, Confirm, Recover, TakeOutOfService
from agent.health.goals import Goal, Observation, in_service_on, out_of_service
from agent.health.verdict import with_verdicts
from agent.terminal.waiting import overtime, polling
from agent.terminal.waiting.goals import await_hierarchy, observe, recovered
from agent.terminal.waiting.moves import MoveWatcher, moved_to
from tests.api.example_reports import hierarchy, resources, status
from tests.api.fake_agent import FakeAgent
from tests.cli.conftest import Kage
from tests.support.messages import english

GROUPWARE = HierarchyId("groupware")
OSF = {"cyde_5_0": ResourceOnNode(state="OSF", why="exited with 1")}
RECOVERING = {"cyde_5_0": ResourceOnNode(state="OSF", action="recover", why="exited with 1")}
RESTORING = {"cyde_5_0": ResourceOnNode(state="OSU", action="restore")}
ON_DB_01 = hierarchy("db-01")
MOVING = hierarchy("db-01", ("stopping", "stopped"))
ON_DB_02 = hierarchy("db-02", ("stopped", "running"), tree=resources("OSU", "ISP"))
HELD = hierarchy(None, ("stopped", "stopped"), held=True, tree=resources("OSU", "OSU"))
NO_ELIGIBLE_NODE = hierarchy(
    None, ("stopped", "stopped"), why_not=("cyde_5_0 failed", "in maintenance"), tree=resources(OSF, "OSU")
)
BROKEN = hierarchy(phases=("starting", "stopped"), tree=resources(OSF))  # There is no failover.
LOST = hierarchy("db-01", ("unknown", "stopped"), why_not=("it is lost", ""))
FENCING = hierarchy(
    "db-01",
    ("unknown", "stopped"),
    why_not=("it is lost", ""),
    waits=(None, WaitView(reason="fencing", lost=["db-01"])),
)
STUCK = hierarchy("db-01", ("stuck", "stopped"))


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the poll interval and remove the grace period for a blocked command, so that failure tests are
    fast.
    """
    monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(polling, "BLOCKED_GRACE_S", 0.0)


@pytest.mark.parametrize(
    ("goal", "view", "look"),
    [
        (in_service_on("db-02"), ON_DB_02, Observation(reached=True)),
        (in_service_on("db-02"), ON_DB_01, Observation()),
        (in_service_on("db-02"), MOVING, Observation()),
        (
            in_service_on("db-02"),
            hierarchy(why_not=("", "cyde_5_0 failed")),
            Observation(blocker="db-02 is not eligible to run it: cyde_5_0 failed"),
        ),
        (in_service_on(None), ON_DB_01, Observation(reached=True)),
        (in_service_on(None), ON_DB_02, Observation(reached=True)),
        (in_service_on(None), HELD, Observation()),
        (in_service_on(None), BROKEN, Observation(blocker="cyde_5_0 failed on db-01: exited with 1")),
        (
            in_service_on(None),
            hierarchy(phases=("starting", "stopped"), tree=resources(RECOVERING)),
            Observation(),
        ),
        (
            in_service_on(None),
            NO_ELIGIBLE_NODE,
            Observation(
                blocker=(
                    "db-01 is not eligible to run it: cyde_5_0 failed; db-02 is "
                    "not eligible to run it: in maintenance"
                )
            ),
        ),
        (
            in_service_on("db-02"),
            STUCK,
            Observation(blocker="a resource of the hierarchy failed to stop on db-01"),
        ),
        (out_of_service, HELD, Observation(reached=True)),
        (out_of_service, hierarchy(None, ("stopped", "unknown"), held=True), Observation(reached=True)),
        (out_of_service, hierarchy(None, ("stopping", "stopped"), held=True), Observation()),
        (out_of_service, ON_DB_01, Observation()),
        (out_of_service, STUCK, Observation(blocker="a resource of the hierarchy failed to stop on db-01")),
        (recovered("cyde_5_0"), ON_DB_01, Observation(reached=True)),
        (recovered("cyde_5_0"), ON_DB_02, Observation(reached=True)),
        (recovered("cyde_5_0"), HELD, Observation(reached=True)),
        (recovered("cyde_5_0"), hierarchy(tree=resources(RECOVERING)), Observation()),
        (
            recovered("cyde_5_0"),
            hierarchy(tree=resources(OSF)),
            Observation(blocker="cyde_5_0 failed on db-01: exited with 1"),
        ),
        (
            recovered("cyde_5_0"),
            NO_ELIGIBLE_NODE,
            Observation(
                blocker=(
                    "db-01 is not eligible to run it: cyde_5_0 failed; db-02 is "
                    "not eligible to run it: in maintenance"
                )
            ),
        ),
    ],
)
def test_goal_distinguishes_reached_pending_and_blocked(
    goal: Goal, view: HierarchyView, look: Observation
) -> None:
    assert goal(view) == look


@pytest.mark.parametrize(
    ("argv", "then", "command", "said"),
    [
        (
            ("in-service", "groupware", "--node", "db-02"),
            (ON_DB_01, MOVING, ON_DB_02),
            BringInService(hierarchy=GROUPWARE, node=NodeId("db-02")),
            f"groupware is {english('headline.in-service', node='db-02')}",
        ),
        (
            ("in-service", "ip-vip"),
            (HELD, HELD, ON_DB_01),
            BringInService(hierarchy=GROUPWARE),
            f"groupware is {english('headline.in-service', node='db-01')}",
        ),
        (
            ("out-of-service", "groupware"),
            (ON_DB_01, MOVING, HELD),
            TakeOutOfService(hierarchy=GROUPWARE),
            f"groupware is {english('headline.held')}",
        ),
        (
            ("recover", "cyde_5_0"),
            (hierarchy(tree=resources(OSF)), hierarchy(tree=resources(RECOVERING)), ON_DB_01),
            Recover(hierarchy=GROUPWARE, tag=Tag("cyde_5_0")),
            f"groupware is {english('headline.in-service', node='db-01')}",
        ),
        (
            ("stop", "ip-vip"),
            (ON_DB_01, hierarchy(tree=resources({"ip-vip": ResourceOnNode(state="OSU", why="stopped")}))),
            AskKit(hierarchy=GROUPWARE, tag=Tag("ip-vip"), node=None, verb="stop"),
            "ip-vip is out of service on db-01",
        ),
        (
            ("start", "ip-vip"),
            (hierarchy(tree=resources({"ip-vip": ResourceOnNode(state="OSU", why="stopped")})), ON_DB_01),
            AskKit(hierarchy=GROUPWARE, tag=Tag("ip-vip"), node=None, verb="start"),
            f"groupware is {english('headline.in-service', node='db-01')}",
        ),
        (
            ("confirm", "groupware", "yes"),
            (LOST, FENCING, ON_DB_02),
            Confirm(hierarchy=GROUPWARE, take=True),
            f"groupware is {english('headline.in-service', node='db-02')}",
        ),
    ],
)
def test_command_waits_until_target_state_is_reached(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    argv: tuple[str, ...],
    then: tuple[HierarchyView, ...],
    command: object,
    said: str,
) -> None:
    agent.statuses = [status(view) for view in then]
    assert kage(*argv) == 0
    assert agent.commands == [command]
    assert re.fullmatch(r"begun\n" + re.escape(said) + r" \(took \d+\.\d s\)\n", capsys.readouterr().out)


def test_no_wait_prints_response_and_returns(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("in-service", "groupware", "--node", "db-02", "--no-wait") == 0
    assert kage("in-service", "groupware", "--node", "db-02", "--no-wait", "--json") == 0
    text, _, report = capsys.readouterr().out.partition("\n")
    assert text == "begun"
    assert json.loads(report) == {
        "accepted": True,
        "reached": None,
        "text": "begun",
        "took_ms": 0,
        "rolled_back": False,
        "killed": [],
    }


def test_confirm_no_returns_without_waiting(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(LOST)]
    assert kage("confirm", "ip-vip", "no") == 0
    assert kage("confirm", "groupware", "no", "--json") == 0
    assert agent.commands == [Confirm(hierarchy=GROUPWARE, take=False)] * 2
    text, _, report = capsys.readouterr().out.partition("\n")
    assert text == "begun"
    assert json.loads(report)["reached"] is None
    agent.response = AnswerReport(accepted=False, text="no node waits for an answer about groupware")
    assert kage("confirm", "groupware", "no") == 1
    assert "refused: no node waits for an answer" in capsys.readouterr().err


def test_timeout_message_states_what_hierarchy_waits_for(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(FENCING)]
    assert kage("confirm", "groupware", "yes", "--timeout", "20ms") == 4
    assert (
        "timed out; current state: groupware is waiting for db-01 to be fenced. Only if you are certain"
        in capsys.readouterr().err
    )


@pytest.mark.parametrize(
    ("on", "goes_on"), [({"why": "AWS is silent"}, False), ({"progress": "3 of 5 GB"}, True)]
)
def test_default_wait_continues_on_progress_but_not_on_failing_retries(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    on: dict[str, str],
    goes_on: bool,
) -> None:
    monkeypatch.setattr("agent.terminal.waiting.polling.IDLE_TIMEOUT_S", 0.25)
    starting = resources({"ip-vip": ResourceOnNode(state="OSU", action="restore", **on)})
    agent.statuses = [
        *[status(hierarchy(phases=("starting", "stopped"), tree=starting))] * 8,
        status(ON_DB_01),
    ]
    assert kage("in-service", "groupware") == (0 if goes_on else 4)
    assert ("timed out; current state" in capsys.readouterr().err) is not goes_on


def test_rejected_command_exits_1_without_waiting(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.response = AnswerReport(accepted=False, text="db-02 is lost")
    assert kage("in-service", "groupware", "--node", "db-02") == 1
    said = capsys.readouterr()
    assert said.out == ""
    assert said.err == "kage: refused: db-02 is lost\n  hint: `kage status` shows the current state\n"


def test_unknown_tag_exits_1_with_hint(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert kage("recover", "cyde_6") == 1
    assert capsys.readouterr().err == (
        'kage: no resource has the tag "cyde_6"\n  hint: run `kage status` to list the resource tags\n'
    )
    assert not agent.commands


@pytest.mark.usefixtures("impatient")
def test_failure_is_reported_before_timeout(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(MOVING), status(hierarchy(why_not=("", "cyde_5_0 failed: exited with 1")))]
    assert kage("in-service", "groupware", "--node", "db-02", "--timeout", "10min") == 1
    assert capsys.readouterr().err.startswith(
        "kage: db-02 is not eligible to run it: cyde_5_0 failed: exited with 1\n  hint:"
    )


def test_timeout_exits_4_with_json_report(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    agent.statuses = [status(MOVING)]
    assert kage("in-service", "groupware", "--node", "db-02", "--timeout", "50ms", "--json") == 4
    report = json.loads(capsys.readouterr().out)
    assert report.pop("took_ms") >= 50
    assert report == {
        "rolled_back": False,
        "killed": [],
        "accepted": True,
        "reached": False,
        "text": "timed out; current state: groupware is stopping on db-01.",
    }


def test_default_wait_continues_while_action_runs(
    agent: FakeAgent, kage: Kage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(polling, "IDLE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(polling, "POLL_INTERVAL_S", 0.01)
    recovering = status(hierarchy("db-02", ("stopped", "starting"), tree=resources("OSU", RESTORING)))
    agent.statuses = [*[recovering] * 20, status(ON_DB_02)]
    assert kage("in-service", "groupware", "--node", "db-02") == 0
    agent.statuses = [status(MOVING)]
    assert kage("in-service", "groupware", "--node", "db-02") == 4


def test_wait_fails_when_hierarchy_is_removed_from_config(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:

    agent.statuses = [status(MOVING), structs.replace(status(), hierarchies=[])]
    assert kage("out-of-service", "groupware") == 1
    assert "groupware is no longer configured" in capsys.readouterr().err


def test_rollback_reports_its_failure_and_not_the_replica_that_has_fallen_behind() -> None:
    missing = ResourceOnNode(state="OSF", why="no such program")
    view = hierarchy("db-01", why_not=("", "it is stale"), tree=resources("ISP", {"cyde_5_0": missing}))
    stale = {"id": "unfit-replica-stale", "nodes": "db-01"}
    view.nodes["db-02"] = structs.replace(view.nodes["db-02"], failed="cyde_5_0", why_not_phrase=stale)
    outcome = moved_to("db-02", ON_DB_01)(structs.replace(view, term=ON_DB_01.term + 2))
    assert "Cause: cyde_5_0 failed on db-02: no such program. " in outcome.text


def test_failed_switchover_waits_for_rollback_and_reports_it() -> None:
    def later(view: HierarchyView, terms: int) -> HierarchyView:
        return structs.replace(view, term=ON_DB_01.term + terms)

    goal, why_not = moved_to("db-02", ON_DB_01), ("", "cyde_5_0 failed")
    returning = hierarchy("db-01", ("starting", "stopped"), why_not=why_not, tree=resources(RESTORING, OSF))
    assert goal(ON_DB_01) == goal(later(returning, 2)) == Observation()
    assert goal(later(ON_DB_02, 1)).reached
    outcome = goal(later(hierarchy("db-01", why_not=why_not), 2))
    assert outcome.rolled_back
    assert "the switchover to db-02 failed and was rolled back" in outcome.text
    assert "Cause: cyde_5_0 failed" in outcome.text
    failed_there = hierarchy("db-01", why_not=why_not, tree=resources("ISP", OSF))
    assert "run: kage recover " in goal(later(failed_there, 2)).text
    failed_twice = hierarchy("db-01", ("starting", "stopped"), why_not=why_not, tree=resources(OSF, OSF))
    blocker = goal(later(failed_twice, 2)).blocker
    assert "and so did the rollback to db-01; groupware is down. Causes: cyde_5_0 failed; " in blocker
    moves = MoveWatcher(AgentClient(Path("unused")), status(ON_DB_01))
    assert moves.arrival("groupware", "db-02")(later(failed_there, 2)).rolled_back
    assert not moves.arrival("groupware", "db-02", may_roll_back=False)(later(failed_there, 2)).rolled_back
    reworded = structs.replace(
        ON_DB_01.nodes["db-02"], eligible=False, why_not="other words", failed="ip-vip"
    )
    returned = structs.replace(ON_DB_01, nodes={**ON_DB_01.nodes, "db-02": reworded})
    assert goal(later(returned, 2)).text.endswith("kage recover ip-vip")


def test_timeout_of_stalled_switchover_gives_cause_outage_and_rollback(
    agent: FakeAgent, kage: Kage, capsys: pytest.CaptureFixture[str]
) -> None:
    retrying = ResourceOnNode(state="unknown", action="restore", why="ConnectTimeoutError")
    stalled = hierarchy("db-02", ("stopped", "starting"), tree=resources("OSU", {"cyde_5_0": retrying}))
    agent.statuses = [status(ON_DB_01), status(structs.replace(stalled, term=ON_DB_01.term + 1))]
    goal = moved_to("db-02", ON_DB_01)
    assert "groupware is down" in goal(agent.statuses[1].hierarchies[0]).text
    agent.statuses[:1] *= 2
    assert kage("in-service", "groupware", "--node", "db-02", "--timeout", "500ms") == 4
    error = capsys.readouterr().err
    assert "ConnectTimeoutError. The switchover is rolled back to db-01 when the restore timeout" in error
    assert "AWS" in error
    local = [resource for resource in stalled.resources if resource.kit != "route"]
    without_aws = structs.replace(stalled, term=ON_DB_01.term + 1, resources=local)
    assert goal(without_aws).text.endswith("(5 minutes by default)")


@pytest.mark.parametrize(
    "argv", [("in-service", "groupware", "--node", "db-02", "--no-wait"), ("leave", "--timeout", "1ms")]
)
def test_move_to_unready_target_is_refused_without_force(
    kage: Kage, agent: FakeAgent, argv: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    agent.unready_target = "db-02 is not ready to take over groupware"
    assert (kage(*argv), agent.commands, agent.departed) == (1, [], False)
    assert agent.unready_target in capsys.readouterr().err
    kage(*argv, "--force")
    assert agent.commands or agent.departed


@pytest.mark.parametrize(
    ("name", "is_terminal", "is_noted"),
    [("cyde_5_0", True, True), ("cyde_5_0", False, False), ("groupware", True, False)],
)
def test_out_of_service_with_tag_says_on_terminal_that_whole_hierarchy_stops(
    agent: FakeAgent,
    kage: Kage,
    capsys: pytest.CaptureFixture[str],
    name: str,
    is_terminal: bool,
    is_noted: bool,
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.stderr.isatty", lambda: is_terminal)
        assert kage("out-of-service", name, "--no-wait") == 0
    assert ("this stops the whole hierarchy groupware" in capsys.readouterr().err) == is_noted
    assert agent.commands == [TakeOutOfService(hierarchy=GROUPWARE)]


def test_progress_names_why_a_restore_has_no_result() -> None:
    throttled = {"cyde_5_0": ResourceOnNode(state="unknown", why="RequestLimitExceeded")}
    report = with_verdicts(status(hierarchy(phases=("starting", "stopped"), tree=resources(throttled))))
    progress = observe(report, GROUPWARE, in_service_on(None)).progress
    assert "The state of cyde_5_0 is unknown: RequestLimitExceeded" in progress


@pytest.mark.parametrize("node", ["db-01", "db-02"])
def test_wait_prints_a_prolonged_stop_of_its_hierarchy_once(capsys, monkeypatch, node):
    monkeypatch.setattr(overtime, "PEER_INTERVAL_S", 0.0)
    conditions = [
        ConditionView(
            kind="action-prolonged",
            subject=name,
            text=f"kage recover {name} --end-wait",
            node="db-01",
            service=name,
        )
        for name in (GROUPWARE, "other")
    ]
    removing = resources({"cyde_5_0": ResourceOnNode(state="ISU", action="remove")})
    stopping = status(hierarchy("db-01", ("stopping", "stopped"), tree=removing))
    prolonged = structs.replace(stopping, node=node, conditions=conditions if node == "db-01" else [])
    client = Mock()
    client.status.side_effect = map(with_verdicts, [prolonged, prolonged, status(ON_DB_02)])
    client.evidence.return_value.conditions = conditions
    waiter = polling.Waiter(interval_s=0, shows_progress=True)
    assert await_hierarchy(waiter, client, GROUPWARE, in_service_on("db-02")).reached
    assert capsys.readouterr().err == "kage: warning: on db-01, kage recover groupware --end-wait\n"
