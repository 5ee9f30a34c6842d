"""Tests that the pager and the reports show the outage that a client sees, also beside an older voter."""

import asyncio
import json
from ipaddress import ip_address

import msgspec
import pytest

from agent.api.reports import StatusReport
from agent.config.toml.host_port import HostPort
from agent.executor.checks.probe import Probe
from agent.health.service_state import health_during_restart
from agent.moves.client_paths import monitor
from agent.moves.client_paths.targets import Target
from agent.notify import notifier
from agent.runtime import machine_identity
from agent.runtime.gauges import node_metrics
from recovery_kits.contract import Check
from recovery_kits.filesystem import FilesystemKit
from tests.health.incidents.test_incidents import PAGER, kage
from tests.support.virtual_cluster import cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.kernel import current_process

pytestmark = pytest.mark.slow

ONE_PAIR = ["outage/1 open", "outage/1 resolved"]
# The filesystem kit has this interval by default, but a short one makes the start of a stall predictable.
CONFIG = cluster_toml() + 'check_interval = "1s"\n'


@pytest.fixture
def frozen(monkeypatch):
    """Give each resource the filesystem kit's write check, and return the IDs for which it hangs on a."""
    frozen, check, recover = set(), VirtualKit.quick_check, VirtualKit.recover

    async def write(kit):
        host = current_process().host
        while kit.parameters.id in frozen & host.running and host.name == "a":  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        return await check(kit)

    async def thaw(kit):
        frozen.clear()
        await recover(kit)

    monkeypatch.setattr(VirtualKit, "_hung", (0.0, 0.0), raising=False)
    monkeypatch.setattr(VirtualKit, "_probe", write, raising=False)
    monkeypatch.setattr(VirtualKit, "quick_check", FilesystemKit._timed_probe)
    monkeypatch.setattr(VirtualKit, "recover", thaw)
    return frozen


def run(scenario, text=CONFIG):
    async def whole(cluster):
        await cluster.start(text + PAGER)
        await asyncio.sleep(2)
        await scenario(cluster)

    simulate(whole)


async def freeze(frozen, duration_s, tag="app-db"):
    frozen.add(tag)
    await asyncio.sleep(duration_s)
    frozen.clear()
    await asyncio.sleep(15)


async def fetch(host, *command):
    return json.loads((await host.kage(*command, "--json")).stdout)


async def reported_failure_s(host):
    return (await fetch(host, "report", "--month", "2027-01"))["hierarchies"][0]["failure_s"]


@pytest.mark.parametrize("local_recovery", ["true", "false"])
def test_frozen_filesystem_has_one_length_in_all_reports(pager, frozen, local_recovery):
    async def scenario(cluster):
        frozen.add("app-db")
        since_s = cluster.now_s
        await asyncio.sleep(25)
        assert pager.states == ["outage/1 open"]
        check = await cluster["b"].kage("status", "--check")
        assert check.code == 2
        assert "app is running on a, but not serving its clients" in check.stdout
        await cluster.until(lambda: cluster.happened("started", since_s=since_s))
        length_s = pytest.approx(cluster.now_s - since_s, abs=1.5)
        await asyncio.sleep(10)
        assert pager.states == ONE_PAIR
        assert pager.messages[1].took_ms / 1_000 == length_s
        assert await reported_failure_s(cluster["b"]) == length_s
        if local_recovery == "false":
            assert (await fetch(cluster["b"], "timeline"))[0]["outage_ms"] / 1_000 == length_s
            assert "whole outage" in (await cluster["b"].kage("timeline")).stdout

    run(scenario, CONFIG + f"local_recovery = {local_recovery}\n")


def test_hung_check_of_any_kit_dates_outage_back(pager, frozen, monkeypatch):
    async def scenario(cluster):
        await freeze(frozen, 42)
        assert pager.messages[1].took_ms == pytest.approx(40_000, abs=1_500)
        assert await reported_failure_s(cluster["b"]) == pytest.approx(40, abs=1.5)

    monkeypatch.setattr(VirtualKit, "quick_check", VirtualKit._probe)
    run(scenario)


def test_only_long_stall_of_needed_resource_is_incident_and_moves_nothing(pager, frozen):
    async def scenario(cluster):
        since_s = cluster.now_s
        await freeze(frozen, 11)
        frozen.add("logs")
        await asyncio.sleep(15)
        assert (await cluster["b"].kage("status", "--check")).code == 1
        await freeze(frozen, 0)
        assert (pager.states, await reported_failure_s(cluster["b"])) == ([], 0)
        await freeze(frozen, 14)
        assert pager.states == ONE_PAIR
        assert "moves nothing" in pager.messages[0].did
        assert await reported_failure_s(cluster["b"]) == pytest.approx(13.5, abs=1.2)
        await kage(cluster, "maintenance on app")
        await freeze(frozen, 18)
        assert pager.states == ONE_PAIR
        assert not cluster.happened("started", "stopped", "fenced", since_s=since_s)

    optional = 'kit = "virtual"\nid = "logs"\nfailover = false\ncheck_interval = "1s"\n'
    run(scenario, f"{CONFIG}[hierarchy.app.resource.logs]\n{optional}")


def test_failed_health_checks_date_outage_back(pager, monkeypatch):
    async def scenario(cluster):
        results.append(Check.failed("no answer"))
        since_s = cluster.now_s
        await cluster.until(lambda: cluster["a"].notices("resource-failed"))
        length_s = cluster.now_s - since_s
        results.append(Check.ok())
        await asyncio.sleep(2)
        assert length_s > 5
        assert await reported_failure_s(cluster["b"]) == pytest.approx(length_s, abs=1.5)

    results = [Check.ok()]
    monkeypatch.setattr(Probe, "attempt", lambda _: asyncio.sleep(0.01, results[-1]))
    run(scenario, CONFIG + 'health-check = { port = 80, interval = "1s", fall = 8 }\n')


WITH_ADDRESS = cluster_toml(start="3s") + resource_toml("app", "vip", more='depends_on = ["app-db"]')


@pytest.fixture
def answers(monkeypatch):
    """Return a list whose last item is the result of every probe of app-db at the address `vip`."""
    answers, target = [Check.ok()], Target("app-db", HostPort("10.9.9.9", 80), None)
    addresses = classmethod(lambda _, parameters: [ip_address("10.9.9.9")] if parameters.id == "vip" else [])
    monkeypatch.setattr(VirtualKit, "answers_on", addresses)
    monkeypatch.setattr(monitor, "find_targets", lambda *_, **__: [target])
    monkeypatch.setattr(monitor, "build_probe", lambda *_: lambda: asyncio.sleep(0.01, answers[-1]))
    return answers


@pytest.mark.parametrize("name", ["app", "app-db"])
def test_restart_is_critical_only_from_its_first_failed_probe(pager, answers, name):
    async def scenario(cluster):
        async def codes():
            return [(await cluster[node].kage("status", "--check")).code for node in "ab"]

        restart = asyncio.create_task(kage(cluster, f"restart {name}"))
        await cluster.until(lambda: "vip" not in cluster["a"].running)
        await asyncio.sleep(0.8)
        assert await codes() == [1, 1]
        status = json.loads((await cluster["b"].kage("status", "--json")).stdout)
        status["hierarchies"][0]["resources"][0]["kit"] = "elastic-ip"  # No probe passes through this kit.
        report = msgspec.convert(status, StatusReport)
        assert health_during_restart(report, report.hierarchies[0]) == "down"
        answers.append(Check.failed("refused"))
        await asyncio.sleep(0.5)
        answers.append(Check.ok())
        await asyncio.sleep(0.5)
        assert await codes() == [2, 2]
        await restart
        await asyncio.sleep(8)
        assert (await codes(), pager.states) == ([0, 0], [])

    run(scenario, WITH_ADDRESS)


def test_restart_of_needed_resource_that_no_probe_covers_is_critical(pager, answers):
    async def scenario(cluster):
        restart = asyncio.create_task(kage(cluster, "restart mail"))
        await asyncio.sleep(2)
        assert (await cluster["b"].kage("status", "--check")).code == 2
        await restart

    run(scenario, WITH_ADDRESS + resource_toml("app", "mail", stop="3s"))


def test_late_answer_at_new_owner_lengthens_switchover(pager, answers):
    async def scenario(cluster):
        since_s, move = cluster.now_s, asyncio.create_task(kage(cluster, "switchover app"))
        await cluster.until(lambda: "vip" not in cluster["a"].running)
        answers.append(Check.failed("timed out"))
        await asyncio.sleep(9)
        answers.append(Check.ok())
        await move
        (timeline, *_) = await fetch(cluster["b"], "timeline")
        assert timeline["total_ms"] < 4_000
        assert timeline["outage_ms"] / 1_000 == pytest.approx(cluster.now_s - since_s, abs=1)
        assert pager.states == []

    run(scenario, WITH_ADDRESS)


@pytest.fixture
def old_voter(released_voter):
    """Let the previous release decide about b's incidents, and return the texts of its announcements."""
    return released_voter("b")


def test_stall_that_ends_in_failover_has_one_id_with_old_voter(pager, frozen, old_voter):
    async def scenario(cluster):
        await freeze(frozen, 42)
        assert cluster.hosts_running("app-db") == ["b"]

    run(scenario, CONFIG + "local_recovery = false\n")
    assert pager.states == ONE_PAIR
    assert pager.messages[1].took_ms > 39_000


def test_old_voter_finishes_stall_of_dead_owner_and_numbers_on(pager, frozen, old_voter):
    async def scenario(cluster):
        frozen.add("app-db")
        await cluster.until(lambda: pager.open)
        await asyncio.sleep(1)
        cluster["a"].power_off()
        await cluster.until(lambda: not pager.open)
        assert set(pager.states) == set(ONE_PAIR)
        cluster["b"].running.clear()
        await cluster.until(lambda: "outage/2 open" in pager.states)

    run(scenario)
    assert old_voter[0].startswith("app is down (")
    assert "Writes to app-db on a" in old_voter[0]
    assert not any("{" in text for text in old_voter)


@pytest.mark.parametrize("stand_in", ["previous", "current"])
def test_stall_keeps_its_id_if_peer_stands_in_for_owner(pager, frozen, request, stand_in):
    async def scenario(cluster):
        pager.cut_off.add("a")
        await cluster["a"].call(report_failing_pager(cluster["a"]))
        await freeze(frozen, 38)
        announcements = [entry.notice for entry in cluster["a"].notices("incident")]
        assert [notice.phrase["number"] for notice in announcements] == [1, 1]
        assert announcements[1].took_ms > 36_000

    async def report_failing_pager(host):
        host.agent.conditions.set(notifier.Kind.DESTINATION_FAILED, "other", "no route")

    if stand_in == "previous":
        request.getfixturevalue("old_voter")
    run(scenario)
    assert pager.states == ONE_PAIR
    assert pager.messages[1].took_ms > 36_000


def test_possible_clone_reports_only_its_doubt(pager, monkeypatch):
    async def scenario(cluster):
        await cluster.start(cluster_toml() + PAGER + PAGER.replace("pager", "all").rpartition("notices")[0])
        await asyncio.sleep(2)
        for name in "ab":
            cluster[name].power_off()
        pager.messages.clear()
        has_address.clear()
        cluster["a"].boot()
        await asyncio.sleep(45)
        assert [sent.kind for sent in pager.messages] == ["isolated"]
        assert not cluster["a"].notices("incident")
        assert node_metrics(cluster["a"].agent.node).may_be_clone
        check = await cluster["a"].kage("status", "--check")
        assert check.code == 3
        assert {("clone" in line) for line in check.stdout.splitlines()} == {True}
        metrics = (await cluster["a"].kage("metrics")).stdout
        assert 'kagemusha_health_state{state="unknown"} 1' in metrics
        assert "hierarchy_in_service" not in metrics
        assert "peer_standing" not in metrics
        has_address.append(True)
        await cluster.until(lambda: any(sent.incident_state == "resolved" for sent in pager.messages))
        assert [sent.severity for sent in pager.messages if sent.kind == "isolated"].count("alarm") == 1

    has_address = [True]
    monkeypatch.setattr(machine_identity, "is_local", lambda _: bool(has_address))
    simulate(scenario)
