"""Tests the check of a planned move's target and its effect on readiness, with two in-process agents."""

import asyncio
import threading
from pathlib import Path
from typing import Any, cast

import pytest

from agent.api import client
from agent.api.reports import DrillWanted, PlannedHierarchy, PlanReport, PlanWanted
from agent.aws.timeouts import budget_per_call_s
from agent.cli.common import host_checks
from agent.cli.operate import plan
from agent.config.model import AwsSetup
from agent.console import upstream
from agent.core.enums import Phase
from agent.core.ids import NodeId, Tag
from agent.core.messages import BringInService
from agent.executor.starts.preflight import blocking_findings, check_timeout_s
from agent.moves import move_targets
from agent.moves.move_checks import MoveCause
from agent.moves.planned_moves import PlannedMove
from agent.readiness import checker as readiness
from agent.readiness import schedule as readiness_schedule
from agent.server.routes import cluster
from agent.server.views.facade import Facade
from agent.server.views.plan import with_readiness
from agent.terminal.plan import needs_force
from recovery_kits.contract import Finding, Permission
from recovery_kits.generic import GenericKit
from tests.health.verdict_cases import with_standby
from tests.support.in_process_agent import ME, NAME, PEER, notices_of_kind, write_config
from tests.support.in_process_pair import DEAD_AFTER, WEB, InProcessNode, running_pair, until_b_stands_by
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

NO_RESPONSE = Finding("EC2 did not respond", "retry when AWS responds", certain=False, access=True)
Findings = dict[str, list[Finding]]


@pytest.fixture(autouse=True)
def only_requested_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Postpone the scheduled readiness checks, which would race with those that a test requests."""
    monkeypatch.setattr(readiness_schedule, "SETTLE_S", 600.0)


@pytest.fixture
def findings(monkeypatch: pytest.MonkeyPatch) -> Findings:
    """Make `generic` count as an AWS kit, and return the findings that `web` reports on each node."""
    by_node: Findings = {}

    async def validate(kit: GenericKit) -> list[Finding]:
        return by_node.get(kit.tools.node, []) if kit.tools.tag == "web" else []

    async def skip_warm_up(*_arguments: object) -> None:
        pass

    monkeypatch.setattr(GenericKit, "aws_services", ("ec2",))
    monkeypatch.setattr(GenericKit, "validate", validate)
    monkeypatch.setattr("agent.aws.session.AwsSession.warm_up", skip_warm_up)
    monkeypatch.setattr(readiness, "REQUEST_INTERVAL_S", 0.0)
    monkeypatch.setattr(move_targets, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(move_targets, "RETRY_INTERVAL_S", 0.1)
    return by_node


@pytest.fixture
def text(tmp_path: Path) -> str:
    """Return a configuration in which `web` depends on a script, which may provide any part of the host."""
    return write_config(tmp_path, dead_after=DEAD_AFTER, more=WEB).read_text()


def runs(node: InProcessNode) -> bool:
    return node.node_context.machines[NAME].phase is Phase.RUNNING


async def move_to_b(a: InProcessNode, b: InProcessNode) -> None:
    assert (await a.agent.command(BringInService(hierarchy=NAME, node=PEER))).accepted
    await until(lambda: runs(b))


@on_loop
async def test_only_missing_access_rejects_target(tmp_path: Path, text: str, findings: Findings) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        await until(
            lambda: (report := b.node_context.peer_report(ME, NAME)) and report.phase is Phase.RUNNING
        )
        findings["b"] = [NO_RESPONSE]
        reason = "b is not ready to take over app: web: EC2 did not respond"
        assert await a.agent.moves.check_target(NAME, PEER) == reason
        assert await b.agent.moves.check_target(NAME, PEER) == reason
        loss = PlannedMove(node=ME, obstacles=())
        assert (await b.agent.moves.check(MoveCause.NODE_LOSS_PLAN, loss)).reason == reason
        assert await a.agent.moves.check_target(NAME, ME) == ""
        assert await a.agent.moves.check_target(NAME, NodeId("unknown")) == ""
        findings["b"] = [Finding("the volume is deleted with its instance", "retain it")]
        assert await a.agent.moves.check_target(NAME, PEER) == ""


@on_loop
async def test_standby_without_response_is_not_ready_and_warns(
    tmp_path: Path, text: str, findings: Findings, monkeypatch: pytest.MonkeyPatch
) -> None:
    needed = Permission(why="Write", actions=("route53:ChangeResourceRecordSets",))
    monkeypatch.setattr(GenericKit, "permissions", classmethod(lambda _cls, _parameters: (needed,)))
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        findings["b"] = [NO_RESPONSE]
        (check,) = await b.agent.readiness.check()
        assert NO_RESPONSE.problem in [shortfall.problem for shortfall in check.shortfalls]
        assert "no dry run for route53:ChangeResourceRecordSets" in check.unproved[0]
        assert notices_of_kind(b.agent, "standby-not-ready")
        await move_to_b(a, b)  # The core does not depend on the result.


@on_loop
async def test_plan_warns_of_unready_target(
    tmp_path: Path, text: str, findings: Findings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Facade, "status", lambda _self, **_: with_standby())
    async with running_pair(tmp_path, text) as (a, _):
        await until_b_stands_by(a)
        facade, move = (
            Facade(cast("Any", a.agent), a.services),
            PlanWanted(event="in-service", name=NAME, node=PEER),
        )
        assert not needs_force(await facade.plan(move))
        findings["b"] = [NO_RESPONSE]
        for request in (move, PlanWanted(event="leave", name=ME), PlanWanted(event="node-lost", name=ME)):
            report = await facade.plan(request)
            assert "warning: b is not ready" in repr(plan.plan_page(report, width=100, bar="-"))
            assert needs_force(report) is (request.event != "node-lost")


def test_plan_names_known_shortfalls_of_target_once() -> None:
    planned = PlannedHierarchy(hierarchy="groupware", before="db-01", after="db-02", out_ms=1)
    report = PlanReport(event="node-lost", name="db-01", hierarchies=[planned])
    status = with_standby(shortfalls=["nginx is missing", "denied"])
    (remark,) = with_readiness(report, status, "db-02 is not ready: denied").remarks
    assert "nginx is missing" in remark


@on_loop
async def test_standby_that_may_not_fence_is_not_ready(tmp_path: Path, text: str) -> None:
    async def denied() -> list[Finding]:
        return [Finding("a: StopInstances: UnauthorizedOperation", "grant it")]

    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        b.agent.readiness._fence_checks = lambda: [denied()]
        (check,) = await b.agent.readiness.check()
        assert "fencing" in [shortfall.about for shortfall in check.shortfalls]


@on_loop
async def test_drill_to_target_without_access_needs_force(
    tmp_path: Path, text: str, findings: Findings
) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        findings["b"] = [NO_RESPONSE]
        for force in (False, True):
            assert runs(a)
            request = DrillWanted(event="in-service", name=NAME, node=PEER, force=force)
            result = await a.services.drills.start(request, "")
            assert result.accepted is force, result.text
        await until(lambda: runs(b))


@on_loop
async def test_switchback_is_postponed_until_target_has_access(
    tmp_path: Path, text: str, findings: Findings
) -> None:
    nodes = 'nodes = ["a", "b"]\n'
    text = text.replace(nodes, f'{nodes}switchback = "automatic"\nswitchback_after = "100ms"\n')
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        await until(lambda: b.node_context.machines[NAME].state.switchback_cleared == ())
        findings["a"] = [NO_RESPONSE]
        await move_to_b(a, b)
        await until(lambda: notices_of_kind(b.agent, "standby-not-ready"))
        assert runs(b)
        findings.clear()
        await until(lambda: runs(a))


@on_loop
async def test_switchback_is_postponed_while_target_could_not_start(
    tmp_path: Path, text: str, findings: Findings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(GenericKit, "aws_services", ())
    monkeypatch.setattr(GenericKit, "brings", ())
    nodes = 'nodes = ["a", "b"]\n'
    text = text.replace(nodes, f'{nodes}switchback = "automatic"\nswitchback_after = "100ms"\n')
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        await until(lambda: b.node_context.machines[NAME].state.switchback_cleared == ())
        findings["a"] = [Finding("the program is missing", "install it")]
        await move_to_b(a, b)
        await until(lambda: notices_of_kind(b.agent, "standby-not-ready"))
        assert "the program is missing" in notices_of_kind(b.agent, "standby-not-ready")[0].notice.text
        findings.clear()
        await until(lambda: runs(a))


@on_loop
async def test_unproved_access_is_named_and_blocks_nothing(
    tmp_path: Path, text: str, findings: Findings
) -> None:
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        findings["b"] = [NO_RESPONSE]
        await b.agent.readiness.check()
        findings["b"] = [
            Finding("5 tables are not dry-run", "switch over", note=True, access=True),
            Finding("another note", "ignore it", note=True),
        ]
        (check,) = await b.agent.readiness.check()
        assert check.unproved == ["web: 5 tables are not dry-run (switch over)"]
        assert "web" not in [shortfall.about for shortfall in check.shortfalls]
        assert check.unproved[0] in notices_of_kind(b.agent, "standby-ready")[-1].notice.text
        assert await a.agent.moves.check_target(NAME, PEER) == ""
        kits = b.agent._kits.kits
        assert await blocking_findings(b.node_context.state.cluster, kits, kits, ()) == []


@pytest.mark.parametrize(("read_ms", "limit_s"), [(100, 7.2), (2_000, 30), (4_000, 54), (60_000, 55)])
def test_check_timeout_follows_configured_timeouts(read_ms: int, limit_s: float) -> None:
    assert check_timeout_s(AwsSetup(read_timeout_ms=read_ms)) == pytest.approx(limit_s)


def test_clients_wait_longer_than_server_for_checked_move() -> None:
    server_s = cluster.REQUEST_TIMEOUT_S + move_targets.CHECK_ACCESS.timeout_s
    assert server_s < min(client.TIMEOUT_S + client.TARGET_CHECK_S, upstream.ADMIN_REQUEST_TIMEOUT_S)


@on_loop
async def test_check_that_times_out_is_repeated_with_growing_timeouts(
    tmp_path: Path, text: str, findings: Findings, monkeypatch: pytest.MonkeyPatch
) -> None:
    budgets_s = list[float]()

    async def validate(kit: GenericKit) -> list[Finding]:
        if kit.tools.tag != "web":
            return []
        budgets_s.append(budget_per_call_s())
        if len(budgets_s) > 1:
            return []
        await asyncio.sleep(1.1)  # the default connect timeout has expired
        return [NO_RESPONSE]

    async with running_pair(tmp_path, text) as (a, _):
        await until_b_stands_by(a)
        monkeypatch.setattr(GenericKit, "validate", validate)
        assert await a.agent.moves.check_target(NAME, PEER) == ""
        assert [budget_s > 2 for budget_s in budgets_s] == [True, True]


@on_loop
async def test_stalled_move_is_rolled_back_only_once_previous_owner_has_access(
    tmp_path: Path, text: str, findings: Findings, monkeypatch: pytest.MonkeyPatch
) -> None:
    restore, attempts = GenericKit.restore, list[str]()

    async def restore_without_response(kit: GenericKit) -> None:
        if (kit.tools.node, kit.tools.tag) == ("b", "web"):
            attempts.append("b")
            raise kit.unanswered("restore", "EC2 did not respond")
        await restore(kit)

    monkeypatch.setattr(GenericKit, "restore", restore_without_response)
    monkeypatch.setattr(move_targets, "ASSESS_INTERVAL_S", 0.05)
    monkeypatch.setattr("agent.core.policy.moves.rollback.EARLY_TIMEOUT_MS", 1)
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        findings["a"] = findings["b"] = [NO_RESPONSE]
        assert (await a.agent.command(BringInService(hierarchy=NAME, node=PEER))).accepted
        state = b.node_context.machines[NAME].state
        await until(lambda: len(attempts) > 1 and state.arrival is not None and state.arrival.helps is False)
        del findings["a"]
        await until(lambda: runs(a))


@on_loop
async def test_standby_is_ready_if_slow_api_responds_to_repeated_check(
    tmp_path: Path, text: str, findings: Findings, monkeypatch: pytest.MonkeyPatch
) -> None:
    budgets_s = list[float]()

    async def validate(kit: GenericKit) -> list[Finding]:
        if kit.tools.tag != "web":
            return []
        budgets_s.append(budget_per_call_s())
        if len(budgets_s) > 1:
            return []
        await asyncio.sleep(1.1)  # the default connect timeout has expired
        return [NO_RESPONSE]

    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        monkeypatch.setattr(GenericKit, "validate", validate)
        (check,) = await b.agent.readiness.check()
        assert NO_RESPONSE.problem not in [shortfall.problem for shortfall in check.shortfalls]
        budgets_s.clear()
        web = b.agent._kits.kits[Tag("web")].validate
        assert await host_checks.run_check(web, host_checks.CHECK_TIMEOUT_S, AwsSetup()) == []
        assert [budget_s > 2 for budget_s in budgets_s] == [True, True]


@on_loop
async def test_hung_disk_makes_readiness_inconclusive(
    tmp_path: Path, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()

    def hang(*_paths: Path) -> list[readiness.Shortfall]:
        released.wait(10)
        return []

    monkeypatch.setattr(readiness, "DISK_TIMEOUT_S", 0.05)
    monkeypatch.setattr(readiness, "_full_disks", hang)
    async with running_pair(tmp_path, text) as (a, b):
        await until_b_stands_by(a)
        (check,) = await b.agent.readiness.check()
        released.set()
        assert "the disk did not respond" in check.why_not
