"""Tests, on a virtual cluster, that readiness stays current and that every move goes where its plan said."""

import asyncio
import json
from typing import Any

import pytest

from agent.i18n import texts
from agent.readiness.records import FILE_NAME
from agent.readiness.schedule import REPAIR_INTERVAL_S
from agent.system.files import free_space
from recovery_kits.contract import Finding
from tests.support.in_process_agent import notices_of_kind
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.kernel import current_process

MISSING, DOUBT = Finding("the licence is missing", "install it"), Finding("no answer", "", certain=False)
# The arguments of `kage plan`, and the command that causes the move if there is one.
MOVES = {
    "switchover": ("switchover app", "switchover app"),
    "forced switchover": ("switchover app", "switchover app --force"),
    "drill": ("switchover app", "drill switchover app --yes"),
    "leave": ("leave a", "leave"),
    "maintenance": ("leave a", "maintenance on a --move"),
    "resource failure": ("resource-failed app-db", ""),
    "takeover": ("node-lost a", ""),
}


class Hosts:
    """The findings that the kit reports on each host, and a log of its validations."""

    def __init__(self) -> None:
        self.findings, self.validations, self.delay_s = dict[str, Finding](), list[str](), 0.0

    async def validate(self) -> list[Finding]:
        host = current_process().host.name
        self.validations.append(host)
        found = [self.findings[host]] if host in self.findings else []
        await asyncio.sleep(self.delay_s)
        return found


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> Hosts:
    state = Hosts()
    monkeypatch.setattr(VirtualKit, "validate", lambda _kit: state.validate())
    return state


async def app_in(cluster: VirtualCluster, command: str, host: str = "a") -> Any:
    """Return the hierarchy's entry in the JSON output of a command."""
    return json.loads((await cluster[host].kage(*command.split(), "--json")).stdout)["hierarchies"][0]


async def standby_b(cluster: VirtualCluster, observer: str = "a") -> tuple[str, list[str]]:
    view = (await app_in(cluster, "status", observer))["nodes"]["b"]
    return view["readiness"], view["shortfalls"]


async def start(cluster: VirtualCluster, text: str) -> None:
    await cluster.start(text)
    await asyncio.sleep(6)


@pytest.mark.parametrize(
    ("findings", "expected"),
    [({}, "b"), ({"b": MISSING}, "c"), ({"b": DOUBT}, "c"), ({"b": MISSING, "c": MISSING}, "b")],
    ids=["both ready", "b not ready", "b unknown", "neither ready"],
)
@pytest.mark.parametrize("move", MOVES)
def test_each_kind_of_move_goes_where_its_plan_said(
    hosts: Hosts, move: str, findings: dict[str, Finding], expected: str
) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        hosts.findings, (plan, command) = findings, MOVES[move]
        await start(cluster, cluster_toml("abc"))
        for observer in "abc":
            status = await app_in(cluster, "status", observer)
            assert status["takeover_ranking" if move == "takeover" else "ranking"][0] == expected
        assert (await app_in(cluster, f"plan {plan}", "c"))["after"] == expected
        since_s = cluster.now_s
        if command:
            result = await cluster["a"].kage(*command.split())
            if move == "switchover" and expected in findings:
                assert f"kage switchover app --node {expected}" in result.stderr
                return
            assert result.code == 0, result
        elif move == "takeover":
            cluster["a"].power_off()
        else:
            cluster["a"].broken.add("app-db")
        await cluster.until(lambda: set(cluster.hosts_running("app-db")) - {"a"})
        assert {entry.host for entry in cluster.happened("started", since_s=since_s)} - {"a"} == {expected}

    simulate(scenario)


def test_switchback_goes_where_its_plan_said_in_one_move(hosts: Hosts) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        hosts.findings, text = {"c": DOUBT}, cluster_toml("abc")
        await start(cluster, text)
        reordered = 'nodes = ["c", "b", "a"]\nswitchback = "automatic"\nswitchback_after = "5s"'
        file, since_s = cluster["a"].state_dir / "new.toml", cluster.now_s
        file.write_text(text.replace('nodes = ["a", "b", "c"]', reordered))
        assert (await app_in(cluster, f"plan config apply {file}"))["after"] == "c"
        result = await cluster["a"].kage("config", "apply", str(file))
        assert result.code == 0, result
        await asyncio.sleep(20)
        assert [entry.host for entry in cluster.happened("started", since_s=since_s)] == ["c"]

    simulate(scenario)


def test_new_cluster_is_ready_within_seconds_and_is_then_rarely_checked(hosts: Hosts) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml())
        assert await standby_b(cluster) == ("unknown", [])
        await asyncio.sleep(2.5)
        assert await standby_b(cluster) == ("ready", [])
        await asyncio.sleep(60)
        assert hosts.validations == ["b"]

    simulate(scenario)


@pytest.mark.parametrize("restarted", "ab")
def test_unready_standby_is_remembered_across_restart_until_repaired(hosts: Hosts, restarted: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        hosts.findings = {"b": MISSING}
        await start(cluster, cluster_toml())
        await cluster[restarted].restart_agent()
        for _ in range(20):
            assert (await cluster[restarted].kage("status", "--check")).code != 0
            await asyncio.sleep(0.25)
        await asyncio.sleep(70)
        assert await standby_b(cluster) == ("not-ready", [MISSING.problem])
        hosts.findings = {}
        await asyncio.sleep(REPAIR_INTERVAL_S + 2)
        assert await standby_b(cluster) == ("ready", [])
        for kind in ("standby-not-ready", "standby-ready"):
            assert len(notices_of_kind(cluster["b"].agent, kind)) == 1

    simulate(scenario)


def test_problem_that_one_scheduled_check_finds_raises_no_warning(hosts: Hosts) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        hosts.findings = {"b": MISSING}
        await cluster.start(cluster_toml())
        await cluster.until(lambda: hosts.validations)
        hosts.findings = {}
        await asyncio.sleep(5)
        assert await standby_b(cluster) == ("ready", [])
        assert notices_of_kind(cluster["b"].agent, "standby-not-ready") == []

    simulate(scenario)


def test_slow_scheduled_check_does_not_overwrite_result_of_later_request(hosts: Hosts) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        hosts.delay_s = 3
        await cluster.start(cluster_toml())
        await cluster.until(lambda: hosts.validations)
        hosts.findings, hosts.delay_s = {"b": MISSING}, 0
        assert (await cluster["a"].kage("ready")).code == 1
        await asyncio.sleep(5)
        assert await standby_b(cluster) == ("not-ready", [MISSING.problem])

    simulate(scenario)


@pytest.mark.parametrize("content", [b"", b"\xff\x00", b"[]", b'{"app": {"state": "new"}}', None])
def test_unusable_file_of_results_does_not_affect_agent(content: bytes | None) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        path = cluster["b"].state_dir / FILE_NAME
        if content is None:
            path.mkdir()
        else:
            path.write_bytes(content)
        await start(cluster, cluster_toml())
        assert await standby_b(cluster) == ("ready", [])

    simulate(scenario)


def test_reasons_of_a_peer_can_be_shown_in_japanese(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(free_space, "NEARLY_FULL_BYTES", 1 << 62)
    monkeypatch.setattr(free_space, "NEARLY_FULL_FRACTION", 2)

    async def scenario(cluster: VirtualCluster) -> None:
        await start(cluster, cluster_toml())
        await cluster["a"].kage("maintenance", "on", "b")
        view = (await app_in(cluster, "status"))["nodes"]["b"]
        phrases = [view["why_not_phrase"], *view["shortfall_phrases"]]
        assert [texts().render(phrase) for phrase in phrases] == [view["why_not"], *view["shortfalls"]]
        assert "メンテナンス中" in texts("ja").render(phrases[0])
        assert "空き容量" in texts("ja").render(phrases[1])

    simulate(scenario)
