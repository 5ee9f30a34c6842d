"""Tests that a fault of another kind is paged with its own ID, and that nothing else is."""

import asyncio
from contextlib import ExitStack

import pytest

from agent.api.reports.operation_record import OperationRecord
from agent.core.effects import Kind
from agent.core.text.phrases import message
from agent.health.incidents import tracker
from agent.moves.operations.operation_lock import Holder, hold_lock
from recovery_kits.contract import Finding
from tests.health.incidents.test_incidents import PAGER, QUIET_S, apply, break_everywhere, kage, run
from tests.health.incidents.test_moves_and_replicas import Mirror, fail_switchover
from tests.support.virtual_cluster import cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.network import ARBITER

pytestmark = pytest.mark.slow

RECOVERING = cluster_toml() + "max_recoveries = 100\n"
DENIAL = Finding("AWS denies ReplaceRoute", "run kage aws setup", code="denied")
PATH = {"tag": "app-db", "address": "10.0.0.9:80", "node": "a", "owner": "a", "why": "refused", "seconds": 1}
NO_ARBITER = "has no standby (AWS is unreachable from b"


@pytest.fixture
def findings(monkeypatch):
    """Return the list of the problems that the readiness check finds on b."""

    async def validate(kit, *_, **__):
        return list(findings) if kit.tools.node == "b" else []

    findings = []
    monkeypatch.setattr(VirtualKit, "validate", validate)
    return findings


async def check_readiness(cluster):
    await cluster["b"].kage("ready")


async def flap(cluster, times):
    for _ in range(times):
        cluster["a"].running.clear()
        await asyncio.sleep(20)


def test_lost_arbiter_is_paged_beside_open_incident_of_failed_standby(pager, findings):
    async def scenario(cluster):
        await fail_switchover(cluster)
        await cluster.until(lambda: pager.open == ["standby/1"])
        cluster.network.cut("b", ARBITER)
        await cluster.until(lambda: pager.open == ["standby/1", "standby/2"], 70)
        assert NO_ARBITER in pager.lines[-1]
        findings.append(DENIAL)  # This is another consequence of a removed policy.
        await check_readiness(cluster)
        await cluster["a"].restart_agent()
        await asyncio.sleep(QUIET_S)
        findings.clear()
        cluster.network.heal()
        cluster["b"].broken.clear()
        await kage(cluster, "recover app-db")

    run(scenario)
    # A peer repeats the messages of an agent that stops soon after them.
    assert list(dict.fromkeys(pager.states[2:])) == [
        f"standby/{number} {state}" for state in ("open", "resolved") for number in "12"
    ]


def test_lost_arbiter_is_paged_while_service_flaps(pager):
    async def scenario(cluster):
        await flap(cluster, 3)
        cluster.network.cut("b", ARBITER)
        await flap(cluster, 3)
        assert pager.open == ["outage/3", "standby/1"]

    run(scenario, RECOVERING)
    assert pager.states[4:] == ["outage/3 open", "standby/1 open"]
    assert NO_ARBITER in pager.lines[-1]


def test_lost_standby_is_paged_while_service_is_down(pager):
    async def scenario(cluster):
        await break_everywhere(cluster, pager)
        owner = cluster["a"].status().hierarchies[0].owner
        await asyncio.sleep(150)  # The retries send nothing.
        cluster["b" if owner == "a" else "a"].power_off()

    run(scenario)
    assert pager.states == ["outage/1 open", "standby/1 open"]
    assert "open: app has no standby (" in pager.lines[1]


def test_lost_owner_is_paged_while_flapping_incident_is_open(pager, monkeypatch):
    async def scenario(cluster):
        await flap(cluster, 5)
        cluster["a"].power_off()
        await asyncio.sleep(15)
        cluster["a"].boot()
        await cluster.until(lambda: not pager.open)

    monkeypatch.setattr(tracker, "FLAP_SETTLE_S", 60.0)
    run(scenario, cluster_toml("abc") + "max_recoveries = 100\n")
    assert [line for line in pager.lines if line.startswith("outage/4")] == [
        "outage/4 open: app is down (a stopped responding)",
        "outage/4 resolved: app failed over from a to b after N s (a stopped responding)",
    ]
    assert not any(state.startswith(("outage/5", "standby")) for state in pager.states)


@pytest.mark.parametrize("fault", ["arbiter", "denial", "later problem"])
def test_fault_soon_after_configuration_change_is_paged(pager, findings, fault):
    async def scenario(cluster):
        await apply(cluster, cluster_toml() + resource_toml("app", "other") + PAGER)
        if fault == "arbiter":
            cluster.network.cut("b", ARBITER)
        else:
            await asyncio.sleep(0 if fault == "denial" else 35)
            findings.append(DENIAL if fault == "denial" else Finding("a file is missing", "copy it"))
            await check_readiness(cluster)
        await asyncio.sleep(20)

    run(scenario)
    assert pager.states == ["standby/1 open"]
    assert ("has no standby" if fault != "later problem" else "its standby is not ready") in pager.lines[0]


def test_lost_arbiter_is_paged_during_first_resync(pager, monkeypatch):
    async def scenario(cluster):
        mirror = Mirror(monkeypatch)
        await mirror.start(cluster, "a")
        await asyncio.sleep(QUIET_S)
        cluster.network.cut("b", ARBITER)
        await cluster.until(lambda: pager.open)
        cluster.network.heal()
        await asyncio.sleep(QUIET_S)
        await mirror.agree(cluster, "ab")
        await asyncio.sleep(QUIET_S)

    simulate(scenario)
    assert pager.states == ["standby/1 open", "standby/1 resolved"]
    assert NO_ARBITER in pager.lines[0]


def test_reworded_problem_and_reboot_for_its_repair_send_nothing(pager, findings):
    async def scenario(cluster):
        for text in ("a file is missing", "two files are missing"):
            findings[:] = [Finding(text, "copy it")]
            await check_readiness(cluster)
            await asyncio.sleep(QUIET_S)
        await cluster["b"].reboot(down_s=60)

    run(scenario)
    assert pager.states == ["standby/1 open"]


def test_further_fault_that_keeps_returning_stays_open(pager, monkeypatch):
    async def scenario(cluster):
        await flap(cluster, 3)
        for _ in range(5):
            text = message("client-path-failed", **PATH)
            conditions = cluster["a"].agent.conditions
            conditions.set(Kind.CLIENT_PATH_FAILED, "path", text, hierarchy="app", tag="app-db")
            conditions.clear(Kind.CLIENT_PATH_FAILED, "path")
            await asyncio.sleep(20)
        assert pager.open == ["outage/3", "outage/6"]

    monkeypatch.setattr(tracker, "FLAP_SETTLE_S", 40.0)
    run(scenario, RECOVERING)
    assert sorted(pager.states) == [f"outage/{n} {state}" for n in "123456" for state in ("open", "resolved")]


def test_lost_standby_and_its_resync_are_one_incident(pager, monkeypatch):
    async def scenario(cluster):
        mirror = Mirror(monkeypatch)
        await mirror.start(cluster, "ab")
        cluster["b"].power_off()
        await mirror.agree(cluster, "a")
        await asyncio.sleep(90)
        cluster["b"].boot()
        await asyncio.sleep(90)
        await mirror.agree(cluster, "ab")
        await asyncio.sleep(QUIET_S)

    simulate(scenario)
    assert pager.states == ["standby/1 open", "standby/1 resolved"]


def test_problem_that_a_switchover_reveals_has_the_time_of_planned_work(pager, findings):
    async def scenario(cluster):
        await kage(cluster, "switchover app")
        findings.append(Finding("a package is older", "upgrade it"))
        await kage(cluster, "switchover app")
        await asyncio.sleep(90)
        assert cluster["a"].status().hierarchies[0].nodes["b"].shortfalls

    run(scenario)
    assert pager.lines == []


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_standby_cannot_take_over_while_directory_is_only_on_owner(pager, is_interrupted):
    async def scenario(cluster):
        host = cluster["a"]
        record = OperationRecord(
            hierarchy="app",
            id="1",
            kind="add-directory",
            node="",
            user="root",
            command="kage protect",
            is_pinned=True,
            confined=("app-db",),
        )
        with ExitStack() as locks:
            locks.enter_context(hold_lock(host.runtime_dir, ["app"], Holder(id="1")))
            assert await host.call(host.agent.operations.records.put(record)) == ""
            if is_interrupted:
                locks.close()
            await asyncio.sleep(90)
            assert cluster["b"].agent.operations.check_start("app-db")
            for name in "ab":
                status = (await cluster[name].kage("status")).stdout
                assert "b can take over" not in status
                assert "b would not start it until that command has finished" in " ".join(status.split())
            assert pager.states == (["standby/1 open"] if is_interrupted else [])

    run(scenario)


def test_standby_cannot_take_over_while_awaited_hierarchy_is_stopped(pager):
    async def scenario(cluster):
        await kage(cluster, "stop db")
        assert "b can take over" not in (await cluster["b"].kage("status", "app")).stdout
        await asyncio.sleep(90)
        await kage(cluster, "start db")
        await asyncio.sleep(5)
        assert "b can take over" in (await cluster["b"].kage("status", "app")).stdout

    text = cluster_toml(hierarchies={"app": "ab", "db": "ab"})
    run(scenario, text.replace("[hierarchy.app]\n", '[hierarchy.app]\nwaits_for = ["db"]\n'))
    assert pager.lines == []


def test_lost_standby_is_paged_while_awaited_hierarchy_is_stopped(pager):
    async def scenario(cluster):
        await kage(cluster, "stop db")
        cluster["b"].power_off()

    text = cluster_toml(hierarchies={"app": "ab", "db": "ab"})
    run(scenario, text.replace("[hierarchy.app]\n", '[hierarchy.app]\nwaits_for = ["db"]\n'))
    assert pager.lines == ["standby/1 open: app is in service, but has no standby (b stopped responding)"]
