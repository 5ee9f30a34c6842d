"""Records which checks precede each kind of planned move, with whole agents in virtual time.

In each scenario, the hierarchy `app` starts on a, and b is its standby. Its resource counts as one of AWS.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from typing import NamedTuple

import pytest

from agent.api.reports.operation_record import OperationRecord
from agent.aws.scheduled_events import Announcement
from agent.config.toml.host_port import HostPort
from agent.core.messages import BringInService, Maintain, Maintenance
from agent.core.policy.moves import reachability
from agent.moves.client_paths import monitor
from agent.moves.client_paths.targets import Target
from agent.moves.move_targets import MoveTargets
from agent.moves.operations.gate import OperationGate
from agent.moves.operations.operation_lock import Holder, hold_lock
from agent.moves.stop_obstacles import StopObstacles
from agent.readiness import schedule as readiness_schedule
from agent.readiness.follow.standby import SettingsFollower
from agent.server.views.facade import Facade
from recovery_kits.contract import Check, Finding
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

Trigger = Callable[[VirtualCluster, pytest.MonkeyPatch], Awaitable[object]]
SPIES = {
    "operation": (OperationGate, "check_move"),
    "node-operation": (OperationGate, "check_departure"),
    "catch-up": (SettingsFollower, "catch_up"),
    "readiness": (Facade, "ready"),
    "stop": (StopObstacles, "find"),
    "access": (MoveTargets, "_check"),
    "start": (MoveTargets, "_failures_of"),
    "outage": (MoveTargets, "check_outage"),
    "findings": (MoveTargets, "check_findings"),
}
HEADER = "[hierarchy.app]\n"
SWITCHBACK = 'switchback = "automatic"\nswitchback_after = "10s"\n'
POLICY = """
[health.old]
applies_to = ["app"]
older_than = "1min"
mode = "automatic"
min_restart_interval = "1min"
"""
PLAN = "stop access start"
OPERATION = OperationRecord(hierarchy="app", id="1", kind="restore", node="", user="root", command="kage")


def kage(command: str, host: str = "a", **options: bool) -> Trigger:
    return lambda cluster, _: cluster[host].kage(*command.split(), **options)


def maintain(*, announced: bool) -> Trigger:
    """Return a trigger that begins a's maintenance in the core, so that only the agent checks the move."""
    record = Maintenance(node="a", since_ms=1, until_ms=2**45, moves=True, announced=announced)
    return lambda cluster, _: cluster["a"].call(cluster["a"].agent.command(Maintain(word=record)))


def announce(*, in_s: float) -> Trigger:
    async def trigger(cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch) -> None:
        events = cluster["a"].services.announcements
        now = cluster["a"].agent.context.clock.time()
        event = Announcement(id="1", code="system-reboot", begins=now + in_s, ends=now + in_s)
        monkeypatch.setattr(events, "_read", lambda: (event,))
        await cluster["a"].call(events.poll(now))

    return trigger


async def outreach(_cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        reachability, "handover_target", lambda context, *_: "b" if context.state.me == "a" else None
    )


async def wait(_cluster: VirtualCluster, _monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the move to the agents."""


async def move_to_b(cluster: VirtualCluster) -> None:
    await cluster["a"].call(cluster["a"].agent.command(BringInService(hierarchy="app", node="b")))
    await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"])


class Case(NamedTuple):
    trigger: Trigger
    checks: str  # The checks before the first stop, in their order. A readiness check includes a "stop".
    stops: bool = True  # Whether the hierarchy is stopped.
    despite_operation: bool = False  # Whether it is also stopped while a guided operation runs.
    settings: str = ""
    tables: str = ""
    starts_on_b: bool = False


CASES = {
    "switchover": Case(kage("switchover"), "catch-up readiness stop operation stop"),
    "named switchover": Case(kage("switchover --node b"), "operation catch-up stop access start"),
    "switchover to owner": Case(kage("switchover --node a"), "operation catch-up", stops=False),
    "forced switchover": Case(kage("switchover --force"), ""),
    "start on standby": Case(kage("start app --node b"), "operation catch-up stop access start"),
    "leave": Case(kage("leave"), "catch-up node-operation stop access start"),
    "leave that stops": Case(
        kage("leave"), "catch-up node-operation stop access", settings='on_shutdown = "stop"\n'
    ),
    "forced leave": Case(kage("leave --force"), "", despite_operation=True),
    "shutdown": Case(kage("leave", is_stop_command=True), "", despite_operation=True),
    "maintenance command": Case(kage("maintenance on a --move"), "catch-up stop start stop start outage"),
    "maintenance": Case(maintain(announced=False), "stop start outage"),
    "announced maintenance": Case(maintain(announced=True), "stop", despite_operation=True),
    "scheduled event": Case(announce(in_s=800), "access start stop", despite_operation=True),
    "imminent event": Case(announce(in_s=100), "stop", despite_operation=True),
    "reach": Case(outreach, "stop start", despite_operation=True),
    "switchback": Case(wait, "stop findings access", settings=SWITCHBACK, starts_on_b=True),
    "health policy": Case(wait, "access start stop", tables=POLICY),
    "health restart": Case(wait, "", despite_operation=True, tables=f'{POLICY}reaction = "restart"\n'),
    "restart": Case(kage("restart app"), "stop"),
    "stop": Case(kage("stop app"), ""),
    "stop everything": Case(kage("stop --all"), ""),
    # The command shows a plan before it requests the drill. A resource drill has a plan without checks.
    "switchover drill": Case(kage("drill switchover app --yes"), f"{PLAN} operation stop access start"),
    "resource drill": Case(kage("drill resource-failed app-db --yes"), "operation stop access start"),
    "leave drill": Case(
        kage("drill leave a --yes", "b"), f"{PLAN} operation node-operation stop access start"
    ),
    "node drill": Case(kage("drill node-lost a --yes", "b"), "access start operation access start"),
    "forced switchover drill": Case(kage("drill switchover app --yes --force"), f"{PLAN} operation"),
    "forced leave drill": Case(kage("drill leave a --yes --force", "b"), f"{PLAN} operation"),
    "forced node drill": Case(kage("drill node-lost a --yes --force", "b"), "access start operation"),
    "switchover plan": Case(kage("plan switchover app --node b"), "stop access start", stops=False),
    "leave plan": Case(kage("plan leave a"), "stop access start", stops=False),
    "node plan": Case(kage("plan node-lost a"), "access start", stops=False),
}


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the checks that the agents have run, with "STOPPED" for each stop of the resource."""
    recorded = list[str]()

    def spy(check: str, method: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: object) -> object:
            recorded.append(check)
            return method(*arguments)

        async def call_async(*arguments: object) -> object:
            return await call(*arguments)

        return call_async if inspect.iscoroutinefunction(method) else call

    def record(cluster: VirtualCluster, kind: str, *details: str) -> None:
        if kind == "stopped":
            recorded.append("STOPPED")
        original(cluster, kind, *details)

    original = VirtualCluster.record
    monkeypatch.setattr(VirtualCluster, "record", record)
    monkeypatch.setattr(MoveTargets, "_aws_tags", lambda *_: ["app-db"])
    for check, (owner, name) in SPIES.items():
        monkeypatch.setattr(owner, name, spy(check, getattr(owner, name)))
    return recorded


async def prepare(cluster: VirtualCluster, case: Case, calls: list[str]) -> None:
    text = cluster_toml().replace(HEADER, HEADER + case.settings)
    await cluster.start(text + case.tables)
    await asyncio.sleep(1)
    if case.starts_on_b:
        await move_to_b(cluster)
    calls.clear()


async def observe(
    cluster: VirtualCluster, case: Case, calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> tuple[str, bool]:
    """Trigger a case, and return the checks before the first stop, and whether there was one."""
    trigger = asyncio.ensure_future(case.trigger(cluster, monkeypatch))
    deadline_s = cluster.now_s + (90 if case.tables else 20)
    await cluster.until(lambda: "STOPPED" in calls or cluster.now_s > deadline_s)
    trigger.cancel()
    checks, stopped, _ = " ".join(calls).partition("STOPPED")
    return checks.strip(), bool(stopped)


@pytest.mark.parametrize("name", CASES)
def test_cause_runs_its_checks_in_order(name, calls, monkeypatch) -> None:
    case = CASES[name]

    async def scenario(cluster: VirtualCluster) -> tuple[str, bool]:
        await prepare(cluster, case, calls)
        return await observe(cluster, case, calls, monkeypatch)

    assert simulate(scenario, seed=1) == (case.checks, case.stops)


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if case.stops])
def test_guided_operation_prevents_all_but_urgent_stops(name, calls, monkeypatch) -> None:
    case = CASES[name]

    async def scenario(cluster: VirtualCluster) -> bool:
        await prepare(cluster, case, calls)
        host = cluster["a"]
        with hold_lock(host.runtime_dir, ["app"], Holder(id=OPERATION.id)):
            assert await host.call(host.agent.operations.records.put(OPERATION)) == ""
            _, has_stopped = await observe(cluster, case, calls, monkeypatch)
        return has_stopped

    assert simulate(scenario, seed=1) is case.despite_operation


def checks_between_stops(calls: list[str]) -> str:
    return " ".join(calls).split("STOPPED")[1].strip()


def test_agent_checks_move_back_of_drill_whose_command_is_gone(calls) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml())
        command = asyncio.create_task(cluster["a"].kage("drill", "switchover", "app", "--yes", "--back"))
        await cluster.until(lambda: "STOPPED" in calls)
        command.cancel()
        await cluster.until(lambda: calls.count("STOPPED") == 2)

    simulate(scenario, seed=1)
    assert checks_between_stops(calls) == "stop access start"


def test_return_after_lost_clients_checks_former_owner(calls, monkeypatch) -> None:
    results = {"a": Check.ok(), "b": Check.ok()}

    async def probe(node: str) -> Check:
        return results[node]

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml())
        for node in "ba":
            await asyncio.sleep(2)
            assert (await cluster["a"].kage("switchover", "--node", node)).code == 0
        await asyncio.sleep(2)
        calls.clear()
        results["a"] = Check.failed("timed out")
        await cluster["a"].kage("switchover", "--node", "b", "--no-wait")
        await cluster.until(lambda: calls.count("STOPPED") == 2)

    target = Target("app-db", HostPort("10.9.9.9", 80), None)
    monkeypatch.setattr(VirtualKit, "answers_on", classmethod(lambda *_: [ip_address("10.9.9.9")]))
    monkeypatch.setattr(monitor, "find_targets", lambda *_, **__: [target])
    monkeypatch.setattr(monitor, "build_probe", lambda _, tools: lambda: probe(tools.node))
    simulate(scenario, seed=1)
    assert checks_between_stops(calls) == "readiness stop stop access start"


@pytest.mark.parametrize("command", ["switchover", "switchover --node b"])
def test_switchover_validates_kits_of_target_once(command, monkeypatch) -> None:
    validated = list[str]()

    async def validate(kit: VirtualKit) -> list[Finding]:
        validated.append(kit.tools.node)
        return []

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml())
        await asyncio.sleep(1)
        monkeypatch.setattr(VirtualKit, "validate", validate)
        assert (await cluster["a"].kage(*command.split())).code == 0

    monkeypatch.setattr(readiness_schedule, "SETTLE_S", 600.0)  # No scheduled check interferes.
    simulate(scenario, seed=1)
    assert validated == ["b"]


@pytest.mark.parametrize(
    ("node", "command", "expected"),
    [("a", "switchover", ["b"]), ("b", "switchover", ["b"]), ("a", "ready", [])],
)
def test_target_repeats_its_client_probes_only_before_a_move(node, command, expected, monkeypatch) -> None:
    probed = list[str]()

    async def probe_before_move(paths, _name) -> None:
        probed.append(paths._context.me)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml())
        await asyncio.sleep(1)
        assert (await cluster[node].kage(command)).code == 0

    monkeypatch.setattr(monitor.ClientPathMonitor, "probe_before_move", probe_before_move)
    simulate(scenario, seed=1)
    assert probed == expected
