"""Tests the return of a hierarchy whose clients are lost after a planned move, on a virtual cluster."""

import asyncio
import json
from ipaddress import ip_address
from unittest.mock import Mock

import pytest

from agent.config.toml.host_port import HostPort
from agent.core.policy.moves import handover
from agent.moves.client_paths import monitor, returns
from agent.moves.client_paths.targets import Target
from agent.readiness.comparison import differences, needs
from recovery_kits.contract import Check
from tests.cli.operate.test_daily_commands import succeed
from tests.cli.operate.test_without_terminal import infrequent_polls, launch  # noqa: F401
from tests.support.virtual_cluster import cluster_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

VIP = "10.9.9.9"
RETURNED = (
    f"app has returned to a, because {VIP}:80 on b did not answer a: timed out. If only the probe is "
    'blocked, set client_probes = "owner", or run: '
    "kage switchover app --node b --force"
)
SHORT_BACKOFF = '[hierarchy.app]\nfailure_timeout = "10s"\n'


@pytest.fixture(autouse=True)
def probes(monkeypatch):
    """Provide the results of the nodes' probes, which succeed by default. If a's fails, b has a firewall."""
    results = {}

    async def probe(node):
        return results.get(node, Check.ok())

    monkeypatch.setattr(VirtualKit, "answers_on", classmethod(lambda *_: [ip_address(VIP)]))
    monkeypatch.setattr(monitor, "find_targets", lambda *_, **__: [Target("app-db", HostPort(VIP, 80), None)])
    monkeypatch.setattr(monitor, "build_probe", lambda _, tools: lambda: probe(tools.node))
    return results


@pytest.fixture(autouse=True)
def watch(monkeypatch):
    """Replace the class that watches for answers to clients, of which there are none by default."""
    watch = Mock()
    watch.return_value.has_answered.return_value = False
    monkeypatch.setattr(returns, "AnswerWatch", watch)
    return watch


async def start(cluster, *, has_reached_b=True, nodes="ab"):
    await cluster.start(cluster_toml(nodes))
    await visit(cluster, "ba" if has_reached_b else "")


async def visit(cluster, nodes):
    await asyncio.sleep(2)
    for node in nodes:
        await succeed(cluster, "switchover", "--node", node)
    await asyncio.sleep(2)
    cluster.history.clear()


def starts(cluster):
    return "".join(entry.host for entry in cluster.happened("started"))


def decisions(cluster, host="b"):
    return [entry.notice.text for entry in cluster[host].notices("move-return")]


def test_switchover_returns_and_reports_rollback_even_after_restart_of_target(probes):
    async def scenario(cluster):
        await start(cluster)
        await cluster["b"].restart_agent()
        await cluster.settle()
        await asyncio.sleep(5)
        probes["a"] = Check.failed("timed out")
        command = await launch(cluster, "switchover", "--json")
        await cluster.until(lambda: starts(cluster) == "ba")
        probes.clear()
        result = await command
        report = json.loads(result.stdout)
        assert (result.code, report["accepted"], report["reached"], report["rolled_back"]) == (
            1,
            True,
            False,
            True,
        )
        assert report["text"] == RETURNED

    simulate(scenario, seed=1)


@pytest.mark.parametrize(
    "command", ["switchover", "drill switchover app --yes", "drill switchover app --yes --back"]
)
def test_agent_returns_once_without_command_although_no_node_answers(probes, command):
    async def scenario(cluster):
        await start(cluster)
        running = await launch(cluster, *command.split(), for_s=0)
        await cluster.until(lambda: cluster.happened("stopped"))
        probes.update(dict.fromkeys("ab", Check.failed("timed out")))
        await asyncio.sleep(2)
        running.cancel()
        await asyncio.sleep(50)
        assert starts(cluster) == "ba"
        assert [
            "app stays on a" in text and "before the move" in text for text in decisions(cluster, "a")
        ] == [True]

    simulate(scenario, seed=1)


@pytest.mark.parametrize("obstacle", ["clients answered", "not ready", "outreached", "unknown"])
def test_hierarchy_stays_and_command_fails(probes, watch, monkeypatch, obstacle):
    async def scenario(cluster):
        await start(cluster, has_reached_b=obstacle != "clients answered")
        watch.return_value.has_answered.return_value = obstacle == "clients answered"
        probes["a"] = Check.unknown("no memory") if obstacle == "unknown" else Check.failed("timed out")
        command = await launch(cluster, "switchover")
        if obstacle == "not ready":
            cluster["a"].agent.readiness.service._update("app", failure={"id": "any-node"})
        monkeypatch.setattr(returns, "allows_switchback", lambda *_: obstacle != "outreached")
        result = await command
        await asyncio.sleep(5)
        assert (result.code, starts(cluster)) == (1, "b")
        if obstacle != "unknown":
            assert "kage switchover app --node a" in result.stderr
            assert ["app stays on b" in text for text in decisions(cluster)] == [True]

    simulate(scenario, seed=1)


@pytest.mark.parametrize(
    ("path", "expected"), [("/etc/app.conf", "ba"), ("/opt/app.jar", "b"), ("/etc/systemd/app.service", "b")]
)
def test_differing_settings_prevent_no_return_but_differing_code_does(probes, monkeypatch, path, expected):
    async def compare(_self, owner, *_):
        fact = needs.Fingerprint("app-db", "file", path, "2")
        return [("app-db", differences._mismatch(fact, "1", owner, "app"))]

    async def scenario(cluster):
        await start(cluster)
        monkeypatch.setattr(differences.DifferenceFinder, "compare", compare)
        probes["a"] = Check.failed("timed out")
        await cluster["a"].kage("switchover", "--node", "b")
        await asyncio.sleep(5)
        assert starts(cluster) == expected

    simulate(scenario, seed=1)


def test_slow_address_and_failure_after_trial_move_nothing(probes):
    async def scenario(cluster):
        await start(cluster)
        probes["a"] = Check.failed("timed out")
        command = await launch(cluster, "switchover", for_s=15)
        probes.clear()
        assert (await command).code == 0
        probes["a"] = Check.failed("timed out")
        await asyncio.sleep(30)
        assert (starts(cluster), decisions(cluster)) == ("b", [])

    simulate(scenario, seed=1)


def test_stop_during_checks_is_not_reversed(probes, monkeypatch):
    async def scenario(cluster):
        await start(cluster)
        checking = []

        async def check_slowly(*_):
            checking.append(True)
            await asyncio.sleep(5)
            return ""

        probes["a"] = Check.failed("timed out")
        await succeed(cluster, "switchover", "--no-wait")
        monkeypatch.setattr(cluster["b"].agent.moves, "check_target", check_slowly)
        await cluster.until(lambda: checking)
        await succeed(cluster, "stop", "app")
        await asyncio.sleep(10)
        assert (starts(cluster), cluster.hosts_running("app-db")) == ("b", [])

    simulate(scenario, seed=1)


@pytest.mark.parametrize(("nodes", "is_confirmed"), [("ab", True), ("ab", False), ("abc", True)])
def test_rescue_from_unreachable_node_is_neither_reversed_nor_blamed(probes, nodes, is_confirmed):
    async def scenario(cluster):
        target = nodes[-1]
        await start(cluster, has_reached_b=False, nodes=nodes)
        await visit(cluster, target + "a")
        probes["b"] = Check.failed("timed out")
        await asyncio.sleep(22 if is_confirmed else 12)
        assert bool(cluster["b"].notices("client-path-failed")) == is_confirmed
        command = await launch(cluster, "switchover", "--node", target, for_s=0)
        await cluster.until(lambda: cluster.happened("stopped"))
        probes["a"] = probes.pop("b")
        result = await command
        await asyncio.sleep(5)
        assert starts(cluster) == target
        assert ["on a before the move" in text for text in decisions(cluster, target)] == [True]
        assert not cluster[target].agent.readiness.service.shortfalls("app")
        assert "a was unreachable before the move" in result.stderr

    simulate(scenario, seed=1)


@pytest.mark.parametrize(
    ("nodes", "command"),
    [("ab", "switchover"), ("ab", "maintenance on a --move"), ("abc", "switchover --node c")],
)
def test_rescue_before_the_next_periodic_probe_is_not_reversed(probes, nodes, command):
    async def scenario(cluster):
        target = nodes[-1]
        await start(cluster, has_reached_b=False, nodes=nodes)
        await visit(cluster, target + "a")
        probes.update(dict.fromkeys(nodes[1:], Check.failed("timed out")))
        running = await launch(cluster, *command.split(), for_s=0)
        await cluster.until(lambda: cluster.happened("stopped"))
        probes.clear()
        probes["a"] = Check.failed("timed out")
        await cluster.until(lambda: decisions(cluster, target))
        running.cancel()
        assert ["on a before the move" in text for text in decisions(cluster, target)] == [True]

    simulate(scenario, seed=1)


def test_failed_start_rolls_back_to_unreachable_node(probes):
    async def scenario(cluster):
        await start(cluster, has_reached_b=False)
        probes["b"] = Check.failed("timed out")
        await cluster.until(lambda: cluster["b"].notices("client-path-failed"))
        cluster["b"].broken.add("app-db")
        result = await cluster["a"].kage("switchover", "--force", "--json")
        assert (json.loads(result.stdout)["rolled_back"], starts(cluster)) == (True, "a")

    simulate(scenario, seed=1)


def test_repaired_fault_of_origin_prevents_no_return(probes):
    async def scenario(cluster):
        await start(cluster)
        probes["b"] = Check.failed("timed out")
        await cluster.until(lambda: cluster["b"].notices("client-path-failed"))
        failure = probes.pop("b")
        await asyncio.sleep(3)
        probes["a"] = failure
        await succeed(cluster, "switchover", "--no-wait")
        await cluster.until(lambda: starts(cluster) == "ba")

    simulate(scenario, seed=1)


@pytest.mark.parametrize("caller", "ab")
def test_first_move_returns_each_time_until_it_is_forced(probes, watch, caller):
    async def scenario(cluster):
        await start(cluster, has_reached_b=False)
        for expected in ("ba", "baba") if caller == "a" else ():
            probes["a"] = Check.failed("timed out")
            command = await launch(cluster, "switchover", "--json")
            await cluster.until(lambda expected=expected: starts(cluster) == expected)
            probes.clear()
            assert json.loads((await command).stdout)["text"] == RETURNED
        await visit(cluster, "")
        probes["a"] = Check.failed("timed out")
        await cluster[caller].kage("switchover", "app", "--node", "b", "--force")
        await asyncio.sleep(5)
        assert starts(cluster) == "b"
        assert "forced the move" in decisions(cluster)[-1]
        watch.assert_called_with(VIP, 80, [ip_address("10.0.1.1"), ip_address("10.0.1.2")])
        assert watch.return_value.close.call_count >= watch.call_count

    simulate(scenario, seed=1)


def test_drill_reports_return_from_first_move(probes):
    async def scenario(cluster):
        await start(cluster, has_reached_b=False)
        probes["a"] = Check.failed("timed out")
        command = await launch(cluster, "drill", "switchover", "app", "--yes", "--back", "--json")
        await cluster.until(lambda: starts(cluster) == "ba")
        probes.clear()
        result = await command
        assert (result.code, json.loads(result.stdout)["hierarchies"][0]["text"]) == (1, RETURNED)

    simulate(scenario, seed=1)


def test_force_of_aborted_move_does_not_apply_to_the_next(probes):
    async def scenario(cluster):
        await start(cluster, has_reached_b=False)
        cluster["a"].unstoppable.add("app-db")
        assert (await cluster["a"].kage("switchover", "--force")).code == 1
        cluster["a"].unstoppable.clear()
        await visit(cluster, "")
        probes["a"] = Check.failed("timed out")
        await succeed(cluster, "switchover", "--no-wait")
        await cluster.until(lambda: starts(cluster) == "ba")

    simulate(scenario, seed=1)


@pytest.mark.parametrize("case", ["client answered", "cannot watch", "never answered"])
def test_first_move_stays_without_evidence_that_clients_are_lost(probes, watch, case):
    async def scenario(cluster):
        await start(cluster, has_reached_b=False)
        probes["a"] = Check.failed("timed out")
        await succeed(cluster, "switchover", "--no-wait")
        await cluster.until(lambda: cluster.happened("stopped"))
        probes.pop("b", None)
        await asyncio.sleep(30)
        assert starts(cluster) == "b"
        assert any("other clients" in text for text in decisions(cluster)) == (case == "client answered")

    watch.return_value.has_answered.return_value = case == "client answered"
    watch.side_effect = PermissionError() if case == "cannot watch" else None
    if case == "never answered":
        probes["b"] = Check.failed("timed out")
    simulate(scenario, seed=1)


def test_move_to_proven_node_watches_no_packets(watch):
    async def scenario(cluster):
        await start(cluster)
        await visit(cluster, "b")
        assert watch.call_count == 1
        assert watch.return_value.close.called

    simulate(scenario, seed=1)


EMPTYING = pytest.mark.parametrize("command", ["leave", "maintenance on a --move"])


def is_way_back(cluster):
    return cluster["a"].agent.node.state.published.hierarchies[0].eligible


@EMPTYING
def test_emptied_node_takes_hierarchy_back_until_command_is_repeated(probes, command):
    async def scenario(cluster):
        await cluster.start(cluster_toml("ab").replace("[hierarchy.app]\n", SHORT_BACKOFF))
        await visit(cluster, "ba")
        probes["a"] = Check.failed("timed out")
        running = await launch(cluster, *command.split(), "--json")
        await cluster.until(lambda: starts(cluster) == "ba" or running.done())
        probes.clear()
        result = await running
        report = json.loads(result.stdout)
        assert (result.code, report["rolled_back"]) == (1, True)
        assert report["text"] == RETURNED
        assert len(cluster["a"].notices("leave-revoked")) == (command == "leave")
        await asyncio.sleep(25)
        assert starts(cluster) == "ba"
        await succeed(cluster, *command.split())
        assert (starts(cluster), is_way_back(cluster)) == ("bab", False)

    simulate(scenario, seed=1)


@EMPTYING
def test_emptying_command_waits_for_slow_address(probes, command):
    async def scenario(cluster):
        await start(cluster)
        probes["a"] = Check.failed("timed out")
        running = await launch(cluster, *command.split(), for_s=10)
        assert is_way_back(cluster)
        probes.clear()
        assert ((await running).code, starts(cluster), is_way_back(cluster)) == (0, "b", False)

    simulate(scenario, seed=1)


@EMPTYING
def test_emptying_command_fails_without_return_and_handover_expires(probes, watch, monkeypatch, command):
    async def scenario(cluster):
        await start(cluster, has_reached_b=False)
        probes["a"] = Check.failed("timed out")
        result = await cluster["a"].kage(*command.split())
        assert (result.code, is_way_back(cluster)) == (1, True)
        assert "kage switchover app --node a" in result.stderr
        await asyncio.sleep(20)
        assert (starts(cluster), is_way_back(cluster)) == ("b", False)

    watch.return_value.has_answered.return_value = True
    monkeypatch.setattr(handover, "FAILING_PATH_TIMEOUT_MS", 35_000)
    simulate(scenario, seed=1)


@pytest.mark.parametrize("case", ["no paths", "shutdown"])
def test_handover_ends_with_start_if_no_return_is_possible(probes, monkeypatch, case):
    async def scenario(cluster):
        await start(cluster)
        probes["a"] = Check.failed("timed out")
        result = await cluster["a"].kage("leave", is_stop_command=case == "shutdown")
        assert (result.code, starts(cluster), is_way_back(cluster)) == (0, "b", False)
        assert cluster.now_s - cluster.happened("started")[0].at_s < 2

    if case == "no paths":
        monkeypatch.setattr(monitor, "find_targets", lambda *_, **__: [])
    simulate(scenario, seed=1)
