"""Tests that every planned move has the same checks, with whole agents in virtual time."""

import asyncio
import json

import pytest

from agent.core.messages import Maintain, Maintenance
from agent.moves.planned_moves import PlannedMoves
from agent.moves.stop_obstacles import Obstacle
from agent.terminal import exits
from recovery_kits.contract import Finding
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

MASKED = Finding("app.service is masked", "unmask it", code="masked")
EVACUATE = ("maintenance", "on", "a", "--move")


@pytest.fixture
def findings(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[Finding]]:
    """Return the findings that the virtual kit reports on each node."""
    by_node = dict[str, list[Finding]]()

    async def validate(kit: VirtualKit) -> list[Finding]:
        return by_node.get(kit.tools.node, [])

    monkeypatch.setattr(VirtualKit, "validate", validate)
    return by_node


def test_certain_failure_refuses_every_command_until_it_is_gone(findings) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        findings["b"] = [MASKED]
        moves = (("switchover", "app", "--node", "b"), ("leave",), ("leave", "--require-handover"))
        plans = (("plan", "switchover", "app", "--node", "b"), ("plan", "leave", "a"))
        for command in (*moves, EVACUATE, ("drill", "leave", "a", "--yes"), *plans):
            result = await cluster["a"].kage(*command)
            assert (result.code, MASKED.problem in result.stdout + result.stderr) == (1, True), command
        assert not cluster.happened("stopped")
        findings["b"] = [
            Finding("app.service starts automatically at boot", "disable it", code="starts-at-boot"),
            Finding("EC2 did not respond", "retry", certain=False, access=True),
            Finding("DescribeInternetGateways is denied", "grant it", access=True),
        ]
        assert (await cluster["a"].kage(*EVACUATE)).code == 0

    simulate(scenario, seed=1)


@pytest.mark.parametrize("is_certain", [False, True])
def test_refused_switchover_suggests_a_named_one_only_if_that_would_pass(findings, is_certain) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        findings["b"] = [MASKED if is_certain else Finding("the option is odd", "change it")]
        result = await cluster["a"].kage("switchover", "app")
        assert (result.code, "--node b" in result.stderr) == (1, not is_certain)
        assert (await cluster["a"].kage("switchover", "app", "--node", "b")).code == int(is_certain)

    simulate(scenario, seed=1)


def test_refused_switchover_blames_the_owner_whose_stop_would_fail(findings, monkeypatch) -> None:
    async def find_obstacles(*_) -> list[Obstacle]:
        return [Obstacle("app-db", "the remove script is missing", "restore it", certain=True)]

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        findings["b"] = [Finding("the remove script differs", "copy it")]
        monkeypatch.setattr(PlannedMoves, "_search", find_obstacles)
        error = (await cluster["a"].kage("switchover", "app")).stderr
        assert "the stop on the owner would fail: app-db: the remove script is missing" in error
        assert "no standby" not in error

    simulate(scenario, seed=1)


def test_failure_on_one_of_two_standbys_refuses_no_leave(findings) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc"))
        findings["b"] = [MASKED]
        cluster["b"].broken.add("app-db")
        assert (await cluster["a"].kage("leave")).code == 0
        assert cluster.hosts_running("app-db") == ["c"]

    simulate(scenario, seed=1)


def test_failure_refuses_no_leave_that_only_stops(findings) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(
            cluster_toml("ab").replace("[hierarchy.app]\n", '[hierarchy.app]\non_shutdown = "stop"\n')
        )
        findings["b"] = [MASKED]
        assert (await cluster["a"].kage("leave")).code == 0

    simulate(scenario, seed=1)


@pytest.mark.parametrize(
    "finding",
    [
        Finding("ReplaceRoute is denied", "grant it", access=True, code="denied"),
        Finding("the source/dest check is on", "disable it", access=True, unreachable="10.1.0.1/32"),
    ],
)
def test_later_move_for_maintenance_waits_for_its_checks(findings, finding) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        owner = cluster["a"]
        await owner.kage("maintenance", "on", "b")
        await owner.kage(*EVACUATE, "--timeout", "1s")
        findings["b"] = [finding]
        await owner.kage("maintenance", "off", "b")
        await asyncio.sleep(5)
        assert not cluster.happened("stopped")
        assert any("postponed" in logged.notice.text for logged in owner.notices("standby-not-ready"))
        findings.clear()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"], 25, what="the move")

    simulate(scenario, seed=1)


@pytest.mark.parametrize("command", [("leave",), EVACUATE])
@pytest.mark.parametrize("fault", ["broken", "unstoppable"])
def test_command_reports_cause_and_return(command, fault) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        getattr(cluster["b" if fault == "broken" else "a"], fault).add("app-db")
        result = await cluster["a"].kage(*command, "--json")
        assert (result.code, cluster.hosts_running("app-db")) == (1, ["a"])
        report = json.loads(result.stdout)
        assert report["rolled_back"]
        assert ("is broken on b" if fault == "broken" else "cannot be stopped") in report["text"]

    simulate(scenario, seed=1)


@pytest.mark.parametrize("fails", [False, True])
def test_leave_waits_for_move_that_began_before_it(monkeypatch, fails) -> None:
    async def restore_late(kit: VirtualKit, restore=VirtualKit.restore) -> None:
        await asyncio.sleep(3 if kit.tools.node == "b" else 0)
        await restore(kit)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        monkeypatch.setattr(VirtualKit, "restore", restore_late)
        cluster["b"].broken.update(["app-db"] if fails else [])
        await cluster["a"].kage("switchover", "app", "--no-wait")
        await asyncio.sleep(1)
        result = await cluster["a"].kage("leave")
        assert (result.code, cluster.hosts_running("app-db")) == ((1, ["a"]) if fails else (0, ["b"]))

    simulate(scenario, seed=1)


def test_move_before_aws_event_does_not_wait_for_its_target(findings) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        findings["b"] = [MASKED]
        record = Maintenance(node="a", since_ms=0, until_ms=2**50, moves=True, announced=True)
        await cluster["a"].call(cluster["a"].agent.context.submit(Maintain(word=record)))
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"], 10, what="the move")

    simulate(scenario, seed=1)


@pytest.mark.parametrize(
    ("kind", "code", "is_refused"),
    [
        ("generic", "masked", False),
        ("generic", "cannot-start", False),
        ("generic", "denied", True),
        ("systemd", "masked", True),
        ("systemd", "cannot-start", False),
        ("mirror", "cannot-start", True),
    ],
)
def test_failure_that_dependency_may_repair_refuses_no_move(monkeypatch, kind, code, is_refused) -> None:
    async def validate(kit: VirtualKit) -> list[Finding]:
        return [Finding("web is broken", "", access=code == "denied", code=code)] * (kit.tools.tag == "web")

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab") + resource_toml("app", "web", more='depends_on = ["app-db"]'))
        kits = cluster["b"].agent.kits
        kits["app-db"].kind, kits["app-db"].brings, kits["web"].looks_at = kind, ("disks",), ("files",)
        monkeypatch.setattr(VirtualKit, "validate", validate)
        result = await cluster["a"].kage("switchover", "app", "--node", "b")
        assert (result.code, "web is broken" in result.stdout + result.stderr) == (is_refused, is_refused)

    simulate(scenario, seed=1)


THROTTLED = Finding("EC2 throttles the requests", "retry", certain=False, access=True)


@pytest.mark.parametrize("end", ["recovery", "scheduled event", "shutdown"])
def test_maintenance_keeps_service_running_while_aws_throttles_target(findings, monkeypatch, end) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        findings["b"] = [THROTTLED]
        command = asyncio.create_task(cluster["b"].kage(*EVACUATE))
        await asyncio.sleep(5)
        assert not cluster.happened("stopped")
        if end == "recovery":  # A denial that no start depends on would never end.
            findings["b"] = [Finding("DescribeInternetGateways is denied", "grant it", access=True)]
        elif end == "scheduled event":
            cluster["a"].agent.move_targets.host_event_due.set()
        else:
            await cluster["a"].shut_down()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"], 25, what="the move")
        assert (await command).code == 0

    monkeypatch.setattr("agent.moves.move_targets.MoveTargets._aws_tags", lambda *_: ["app-db"])
    simulate(scenario, seed=1)


def test_maintenance_command_that_times_out_while_aws_throttles_cancels_its_move(
    findings, monkeypatch
) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        findings["b"] = [THROTTLED]
        for _ in range(2):
            result = await cluster["b"].kage(*EVACUATE, "--timeout", "4s", "--why", "patch")
            assert result.code == exits.TIMED_OUT
            assert THROTTLED.problem in result.stderr
            assert "The move is cancelled" in result.stderr
        findings.clear()
        await asyncio.sleep(25)
        assert not cluster.happened("stopped")
        record = cluster["a"].status().nodes[0].maintenance
        assert (record.why, record.moves) == ("patch", False)
        assert (await cluster["b"].kage(*EVACUATE)).code == 0

    monkeypatch.setattr("agent.moves.move_targets.MoveTargets._aws_tags", lambda *_: ["app-db"])
    simulate(scenario, seed=1)
