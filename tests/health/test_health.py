"""Tests for the health state, which combines verdicts, backends, pools and active alarms."""

import re
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from agent.api.reports import (
    ArbiterView,
    ClientPathView,
    HealthReport,
    RefusedView,
    ResourceOnNode,
    StatusReport,
    TaskView,
)
from agent.api.reports.balancers import PoolDetails, PoolMemberView, PoolReport
from agent.api.reports.condition_view import ConditionView
from agent.api.reports.evidence import Evidence
from agent.api.reports.mirrors import LegDetails, MirrorDetails, MirrorOnNode, MirrorReport
from agent.api.reports.pools import InstanceView, PolicyStatus, PoolShown
from agent.core.conditions import Condition
from agent.core.effects import Kind
from agent.core.text.phrases import message
from agent.health.health import further_advice, problem_sentence, with_health
from agent.i18n import LANGUAGES, in_english, texts
from agent.notify.conditions import condition_view
from agent.plan.pools.maintenance import PoolMaintenance
from tests.api.example_reports import hierarchy, path, peer, resources, status
from tests.api.pool_reports import with_balancer
from tests.health.verdict_cases import CASES as VERDICT_CASES
from tests.health.verdict_cases import LOST, MAINTENANCE, with_batch_resource, with_standby

BALANCED, POOLED = with_balancer(status()), replace(status(), pools=["shop"])


class Case(NamedTuple):
    """The reports of a cluster, and the health state and problem IDs that are expected for them."""

    report: StatusReport
    state: str
    problems: tuple[str, ...] = ()
    evidence: Evidence = Evidence()


def backends(*states: str, node: str = "db-01", **details: Any) -> Evidence:
    members = [PoolMemberView(name=f"10.0.3.{number}:80", state=state) for number, state in enumerate(states)]
    nodes = {node: PoolDetails(pool="shop", members=members, **details)}
    return Evidence([PoolReport(tag="lb-web", hierarchy="groupware", owner="db-01", nodes=nodes)])


def instances(*states: str, **settings: Any) -> Evidence:
    views = [
        InstanceView(node=f"app-{number}", belongs=True, state=state) for number, state in enumerate(states)
    ]
    pool = PoolShown(name="shop", mode="automatic", least=2, most=3, instances=views, planned_by="db-01")
    return Evidence(pools=[replace(pool, **settings)])


def stalled(stalled_ms: int, source: str = "db-01", target: str = "db-02") -> Evidence:
    details = MirrorDetails(legs=[LegDetails(node=target, state="waiting", stalled_ms=stalled_ms)])
    replica = MirrorOnNode(standing="alive", in_sync=True)
    nodes = {source: replace(replica, details=details), target: replica}
    mirror = MirrorReport(
        tag="data",
        kit="mirror",
        hierarchy="groupware",
        owner=source,
        in_service=True,
        in_sync=[*nodes],
        nodes=nodes,
    )
    return Evidence(mirrors=[mirror])


def on_standby(state: str, why: str = "") -> StatusReport:
    return status(hierarchy(tree=resources("ISP", {"cyde_5_0": ResourceOnNode(state=state, why=why)})))


def failed_batch(*, failover: bool) -> StatusReport:
    batch, *others = with_batch_resource("OSF", why="exited with 1")
    return status(hierarchy(tree=[replace(batch, failover=failover), *others]))


STARTING = hierarchy(phases=("starting", "stopped"), tree=resources("OSU", "OSU"))
CLOSABLE = replace(BALANCED, closing_rules=["closed"])
BREACH = PolicyStatus(policy="leak", name="groupware", node="db-01", breached=True, restarts=0)
STRAY = in_english(message("stray-found", tag="cyde_5_0", node="db-02", hierarchy="groupware"))
REWORDED = ConditionView(node="db-02", kind="stray-resource", subject="cyde_5_0", text="any wording")
NO_ARBITER = ConditionView(node="db-01", kind="arbiter-trouble", subject="arbiter", text="AccessDenied")
UNGUARDED = ConditionView(node="db-02", kind="unguarded", subject="watchdog", text="no watchdog")
CASES = {
    "all is well": Case(status(), "healthy"),
    "configuration note": Case(replace(status(warnings=["no quorum"]), notes=["no quorum"]), "healthy"),
    "status warning": Case(status(warnings=["no watchdog"]), "degraded", ("warning",)),
    "writes have stalled for long": Case(
        replace(
            status(warnings=["stalled"]),
            conditions=[
                condition_view(
                    Condition(Kind.WRITES_STALLED, "fs-dir1/writes", "stalled", "groupware"), "db-01"
                )
            ],
        ),
        "down",
        ("warning",),
    ),
    "address has not answered yet": Case(
        status(
            replace(
                hierarchy(),
                client_paths=[
                    ClientPathView(
                        tag="cyde_5_0", address="10.1.0.10:80", node="db-01", state="pending", why="refused"
                    )
                ],
            )
        ),
        "unknown",
        ("client-path-pending",),
    ),
    "rejected file": Case(
        replace(status(), keys_refused=RefusedView(source="key", since_time=0, why="empty")),
        "degraded",
        ("rejected",),
    ),
    "lost witness": Case(
        replace(status(), nodes=[*status().nodes, replace(LOST, name="w", witness=True)]),
        "degraded",
        ("node-absent",),
    ),
    "one path down": Case(
        status(other=peer(paths=[path(), path("eni-1", "down")])), "degraded", ("path-down",)
    ),
    "arbiter unavailable without hierarchies": Case(
        replace(
            status(warnings=[NO_ARBITER.text]),
            conditions=[NO_ARBITER],
            hierarchies=[],
            arbiter=ArbiterView(kind="dynamodb", trouble="AccessDenied"),
        ),
        "degraded",
        ("no-arbiter",),
    ),
    "single path": Case(status(other=peer(comm="warning", paths=[path()])), "healthy"),
    "held": Case(status(hierarchy(None, ("stopped",) * 2, held=True, tree=resources("OSU"))), "degraded"),
    "writes stalled": Case(status(), "degraded", ("writes-stalled",), stalled(4_200)),
    "writes wait briefly": Case(status(), "healthy", (), stalled(200)),
    "writes stalled on former owner": Case(status(), "healthy", (), stalled(4_200, "db-02", "db-01")),
    "starting": Case(status(STARTING), "down"),
    "starting in maintenance": Case(status(replace(STARTING, maintenance=MAINTENANCE)), "down"),
    "top resource failed": Case(failed_batch(failover=True), "down"),
    "optional resource failed": Case(failed_batch(failover=False), "degraded"),
    "running on standby": Case(on_standby("ISU"), "degraded", ("standby-running",)),
    "stray with its condition": Case(
        replace(on_standby("ISU"), warnings=[REWORDED.text], conditions=[REWORDED]),
        "degraded",
        ("standby-running",),
    ),
    "one condition on two nodes": Case(
        status(),
        "degraded",
        ("peer-warning",),
        Evidence(conditions=[UNGUARDED, replace(UNGUARDED, node="w")]),
    ),
    "condition of a later release": Case(
        status(),
        "unknown",
        ("peer-warning",),
        Evidence(conditions=[replace(UNGUARDED, kind="new", state="new")]),
    ),
    "condition without effect": Case(
        status(), "healthy", (), Evidence(conditions=[replace(UNGUARDED, state="healthy")])
    ),
    "instances of another VPC excluded": Case(
        status(),
        "healthy",
        (),
        Evidence(conditions=[condition_view(Condition(Kind.MEMBERS_EXCLUDED, "lb/shop", "i-2"), "db-02")]),
    ),
    "conditions not reported": Case(
        status(), "degraded", ("conditions-unknown",), Evidence(unreported=["db-02"])
    ),
    "stray warning alone": Case(status(warnings=[STRAY]), "degraded", ("warning",)),
    "failed on standby": Case(on_standby("OSF", "gone"), "degraded", ("standby-failed",)),
    "in doubt on standby": Case(on_standby("unknown", "timeout"), "degraded", ("standby-unknown",)),
    "standby fails tracked check": Case(with_standby(eligible=False, why_not="503"), "degraded"),
    "standby fails exclusive check": Case(with_standby(eligible=False, awaits_check=True), "healthy"),
    "standby not ready": Case(
        with_standby(shortfalls=["/etc/a differs"]), "degraded", ("standby-not-ready",)
    ),
    "policy violated": Case(replace(status(), breaches=[BREACH]), "degraded", ("policy",)),
    "approval": Case(
        status(),
        "degraded",
        ("approval",),
        Evidence(tasks=[TaskView(number=4711, node="db-01", question="Move?")]),
    ),
    "backend drained": Case(BALANCED, "healthy", (), backends("up", "drained")),
    "one backend down": Case(BALANCED, "degraded", ("backend-down",), backends("up", "down")),
    "two backends down": Case(BALANCED, "degraded", ("backends-down",), backends("up", "down", "down")),
    "all backends down": Case(BALANCED, "down", ("no-backends",), backends("down", "down")),
    "fallback serves": Case(BALANCED, "degraded", ("backend-down",), backends("down", is_covered=True)),
    "all backends drained": Case(BALANCED, "down", ("no-backends",), backends("drained")),
    "no backend discovered": Case(BALANCED, "down", ("no-backends",), backends()),
    "only standby reports": Case(BALANCED, "unknown", ("backends-unknown",), backends("up", node="db-02")),
    "closing rule on": Case(CLOSABLE, "degraded", ("closed",), backends("up", rules={"closed": True})),
    "closing rule off": Case(CLOSABLE, "healthy", (), backends("up", rules={"closed": False, "other": True})),
    "pool complete": Case(POOLED, "healthy", (), instances("up", "up", "down")),
    "pool not reported": Case(POOLED, "unknown", ("pool-unknown",)),
    "pool short": Case(POOLED, "degraded", ("pool-short", "worker-lost"), instances("up", "lost")),
    "pool empty": Case(POOLED, "down", ("pool-short", "instances-failed"), instances("failed", "down")),
    "pool stopped": Case(POOLED, "degraded", ("pool-stopped",), instances("down", stopped=True)),
    "pool stopped for maintenance": Case(
        POOLED,
        "degraded",
        ("pool-in-maintenance",),
        instances("down", maintenance=PoolMaintenance(until_ms=1, stops=True)),
    ),
    "roll halted": Case(POOLED, "degraded", ("roll-halted",), instances("up", "up", halted=True)),
    "no coordinator": Case(
        POOLED, "unknown", ("pool-short", "no-coordinator"), instances("unknown", planned_by="")
    ),
}


def health_of(report: StatusReport, evidence: Evidence) -> HealthReport:
    health = with_health(report, evidence).health
    assert health is not None
    return health


@pytest.mark.parametrize("name", CASES)
def test_health_has_expected_state_and_problems(name: str) -> None:
    case = CASES[name]
    health = health_of(case.report, case.evidence)
    assert (health.state, tuple(problem.id for problem in health.problems)) == (case.state, case.problems)


def test_problem_lowers_only_the_state_of_its_own_service() -> None:
    evidence = replace(backends("down"), pools=instances("up", "up").pools)
    health = health_of(replace(BALANCED, pools=["shop"], warnings=["no watchdog"]), evidence)
    assert health.services == {"groupware": "down", "shop": "healthy"}


@pytest.mark.parametrize(("is_owner", "state"), [(True, "degraded"), (False, "healthy")])
def test_service_is_not_healthy_once_its_owner_leaves_a_query_unanswered(is_owner: bool, state: str) -> None:
    report = status()
    (view,) = report.hierarchies
    silent = next(node for node in view.nodes if (node == view.owner) == is_owner)
    assert health_of(report, Evidence(unreported=[silent])).services == {"groupware": state}


def test_each_lost_worker_has_one_next_step_even_if_its_pools_are_complete() -> None:
    (pool,) = instances("up", "up", "lost", "lost").pools
    report = with_health(
        replace(POOLED, pools=["shop", "api"]), Evidence(pools=[pool, replace(pool, name="api")])
    )
    assert [(advice.id, advice.node, advice.command) for advice in further_advice(report)] == [
        ("start-worker", node, "systemctl status kagemusha") for node in ("app-2", "app-3")
    ]


@pytest.mark.parametrize("name", VERDICT_CASES)
def test_hierarchy_is_healthy_only_if_its_verdict_is_ok(name: str) -> None:
    case = VERDICT_CASES[name]
    state = health_of(case.report, Evidence()).services["groupware"]
    assert state != "healthy" or case.tone == "ok" or case.messages[0].id == "no-instance"
    assert state == "down" or case.tone != "down"


@pytest.mark.parametrize("language", LANGUAGES)
def test_every_problem_message_is_used_and_gets_its_placeholders(language: str) -> None:
    problems = [
        problem for case in CASES.values() for problem in health_of(case.report, case.evidence).problems
    ]
    assert {problem.id for problem in problems} == set(texts(language).problem)
    assert not [problem for problem in problems if re.search(r"[{}]", problem_sentence(problem, language))]
