"""Tests of the messages that a pager receives from a cluster of real agents in virtual time."""

import asyncio
import re
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from agent.api.reports import StatusReport
from agent.api.reports.status import ClientPathView
from agent.core.effects import Kind
from agent.core.text.phrases import message
from agent.health.incidents import tracker
from agent.notify import notifier
from agent.notify.contract import NotSentError
from agent.notify.message import NoticeMessage
from agent.readiness.service_records import ServiceRecords
from agent.server.views.facade import Facade
from agent.storage.stores import StoreKind
from recovery_kits.contract import Unanswered
from tests.stores.slow_reads import SlowReads
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit

pytestmark = pytest.mark.slow

PAGER = '\n[notify.pager]\nkind = "webhook"\nurl = "http://127.0.0.1/"\nnotices = ["incident"]\n'
POOL = """
[pool.shop]
nodes = ["c"]
min = 1
max = 1
[pool.shop.resource.shop-app]
kit = "virtual"
id = "shop-app"
is_instance = true
"""
QUIET_S = 45  # longer than the grace period of any unplanned state, and the turns of three nodes
FAILOVER = [
    "outage/1 open: app is down (a stopped responding)",
    "outage/1 resolved: app failed over from a to b after N s (a stopped responding)",
]


class Pager:
    """The receiver of all nodes' messages, which the nodes in `cut_off` cannot reach."""

    def __init__(self) -> None:
        self.messages: list[NoticeMessage] = []
        self.cut_off = set[str]()

    async def warm_up(self) -> None:
        pass

    async def send(self, message: NoticeMessage) -> None:
        if message.node in self.cut_off:
            raise NotSentError("no route to the pager")
        self.messages.append(message)

    @property
    def states(self) -> list[str]:
        return [f"{str(sent.incident_id).split('/', 2)[2]} {sent.incident_state}" for sent in self.messages]

    @property
    def lines(self) -> list[str]:
        texts = (re.sub(r"\d+ (s|min)\b", "N s", sent.text) for sent in self.messages)
        return [f"{state}: {text}" for state, text in zip(self.states, texts, strict=True)]

    @property
    def open(self) -> list[str]:
        return [name for name, state in dict(map(str.split, self.states)).items() if state == "open"]


@pytest.fixture
def pager(monkeypatch: pytest.MonkeyPatch) -> Pager:
    pager = Pager()
    monkeypatch.setattr(notifier, "open_destination", lambda *_, **__: pager)
    return pager


def run(
    scenario: Callable[[VirtualCluster], Awaitable[object]], text: str = "", *, is_trusted: bool = False
) -> None:
    """Start a cluster with a pager, run `scenario`, and leave time for late messages."""

    async def whole(cluster: VirtualCluster) -> None:
        await cluster.start(
            (text or cluster_toml()) + PAGER + ("include_output = true\n" if is_trusted else "")
        )
        await asyncio.sleep(5)
        await scenario(cluster)
        await asyncio.sleep(QUIET_S)

    simulate(whole)


async def kage(cluster: VirtualCluster, command: str, node: str = "b") -> None:
    result = await cluster[node].kage(*command.split())
    assert result.code == 0, result


async def apply(cluster: VirtualCluster, text: str) -> None:
    file = cluster["a"].config_file.with_name("new.toml")
    file.write_text(text)
    await kage(cluster, f"config apply {file}", "a")


async def break_everywhere(cluster: VirtualCluster, pager: Pager) -> None:
    for host in cluster.hosts.values():
        host.broken.add("app-db")
    await cluster.until(lambda: pager.open)
    await asyncio.sleep(10)


def test_power_cut_of_owner_sends_one_pair_from_three_nodes(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        cluster["a"].power_off()
        cut_s = cluster.now_s
        await cluster.settle()
        length_ms = (cluster.now_s - cut_s) * 1_000
        await asyncio.sleep(10)
        assert pager.messages[1].took_ms == pytest.approx(length_ms, abs=1_000)
        cluster["a"].boot()

    run(scenario, cluster_toml("abc"))
    assert pager.lines == FAILOVER


def test_owner_that_stays_off_also_costs_the_standby(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        cluster["a"].power_off()
        await cluster.until(lambda: pager.open == ["standby/1"])
        await cluster["b"].restart_agent()
        cluster["a"].boot()

    run(scenario)
    assert pager.lines == [
        *FAILOVER,
        "standby/1 open: app is in service, but has no standby (a stopped responding)",
        "standby/1 resolved: app has a standby again on a after N s (a stopped responding)",
    ]


def test_resource_failure_names_its_cause_and_the_new_owner(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        cluster["a"].broken.add("app-db")

    run(scenario, cluster_toml("abc"))
    cause = "(virtual (app-db) failed on a: app-db is broken on a)"
    assert pager.lines == [
        f"outage/1 open: app is down {cause}",
        f"outage/1 resolved: app failed over from a to b after N s {cause}",
    ]


def test_power_cut_of_whole_cluster_is_reported_afterwards(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        for name in "ab":
            cluster[name].power_off()
        await asyncio.sleep(300)
        for name in "ab":
            cluster[name].boot()

    run(scenario)
    assert pager.lines == [
        "outage/1 open: app is down (a went down unexpectedly)",
        "outage/1 resolved: app is back on a after N s (a went down unexpectedly)",
    ]


@pytest.mark.parametrize("tag", ["app-db", "batch"])
def test_resource_that_fails_while_the_agent_is_stopped_is_no_node_failure(pager: Pager, tag: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster["a"].stop_agent()
        cluster["a"].stop_resource(tag)
        cluster["a"].start_agent()
        await asyncio.sleep(10)
        assert tag in cluster["a"].running

    optional = '[hierarchy.app.resource.batch]\nkit = "virtual"\nid = "batch"\nfailover = false\n'
    run(scenario, cluster_toml() + optional)
    cause = "(virtual (app-db) was not running when the agent on a started)"
    outage = [f"outage/1 open: app is down {cause}", f"outage/1 resolved: app is back on a after N s {cause}"]
    assert pager.lines == (outage if tag == "app-db" else [])


@pytest.mark.parametrize("lost", ["events*.jsonl", "incidents.json"])
def test_open_incident_survives_power_cut_that_damages_a_file(pager: Pager, lost: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await break_everywhere(cluster, pager)
        for host in (cluster["a"], cluster["b"]):
            host.power_off()
            host.broken.clear()
            for file in host.state_dir.glob(lost):
                file.write_text("{")
            host.boot()

    run(scenario)
    assert set(pager.states) == {"outage/1 open", "outage/1 resolved"}
    assert not pager.open


def test_ledger_that_is_read_late_reopens_no_incident(pager: Pager, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await break_everywhere(cluster, pager)
        hosts = (cluster["a"], cluster["b"])
        reads = [SlowReads(monkeypatch, host, [StoreKind.INCIDENTS]) for host in hosts]
        for host in hosts:
            host.power_off()
            host.broken.clear()
            host.boot()
        await cluster.until(lambda: not pager.open)
        await asyncio.sleep(QUIET_S)
        states = pager.states
        for read in reads:
            read.release()
        await asyncio.sleep(2 * QUIET_S)
        assert pager.states == states

    run(scenario)


@pytest.mark.parametrize("returns", [False, True])
def test_peer_finishes_incident_whose_opener_died_before_delivery(pager: Pager, returns: bool) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        pager.cut_off.add("a")
        cluster["a"].running.clear()
        await cluster.until(lambda: cluster["a"].notices("incident"))
        await asyncio.sleep(1)
        cluster["a"].power_off()
        await asyncio.sleep(20)
        assert pager.states == ["outage/1 open", "outage/1 resolved"]
        assert "app is down (a stopped responding; earlier, virtual (app-db) failed on a" in pager.lines[0]
        if returns:
            pager.cut_off.clear()
            cluster["a"].boot()

    run(scenario)
    assert pager.open == ([] if returns else ["standby/1"])
    assert "outage/2 open" not in pager.states


def test_peer_stands_in_for_node_that_cannot_reach_the_pager(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        pager.cut_off.add("a")
        for name in "ab":
            cluster[name].broken.add("app-db")
        await cluster.until(lambda: pager.open, 200)
        await kage(cluster, "stop app")

    run(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert "because an operator stopped the service" in pager.lines[1]


def test_deleting_hierarchy_resolves_its_incident(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await break_everywhere(cluster, pager)
        await kage(cluster, "stop app")
        await apply(cluster, cluster_toml(hierarchies={}) + PAGER)

    run(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert "removed from the configuration" in pager.lines[1]


@pytest.mark.parametrize("reaches_arbiter", [True, False])
def test_partitioned_standby_never_claims_that_service_is_down(pager: Pager, reaches_arbiter: bool) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        cluster.network.cut("a", "b")
        if not reaches_arbiter:
            cluster.network.isolate("b")
        await asyncio.sleep(80)
        cluster.network.heal()

    run(scenario)
    doubt = [
        "outage/1 open: app may be down (a stopped responding)",
        "outage/1 resolved: app is in service on a; its state was unknown for N s (a stopped responding)",
    ]
    assert [line for line in pager.lines if "outage" in line] == ([] if reaches_arbiter else doubt)
    assert [state for state in pager.states if "standby" in state] == ["standby/1 open", "standby/1 resolved"]


def test_flapping_service_keeps_its_third_incident_open(
    pager: Pager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracker, "FLAP_SETTLE_S", 40.0)

    async def scenario(cluster: VirtualCluster) -> None:
        for _ in range(6):
            cluster["a"].running.clear()
            await asyncio.sleep(20)

    run(scenario, cluster_toml() + "max_recoveries = 10\n")
    assert pager.states == [f"outage/{number} {state}" for number in "123" for state in ("open", "resolved")]
    assert "after failing repeatedly" in pager.lines[-1]
    assert ["stays open" in line for line in pager.lines[::2]] == [False, False, True]


@pytest.mark.parametrize(
    "commands",
    [
        ["switchover app", "restart app", "restart app-db"],
        ["stop app", "start app"],
        ["maintenance on a --move", "maintenance off a"],
        ["drill node-lost a --yes"],
        ["drill resource-failed app-db --yes"],
    ],
    ids=lambda commands: commands[0],
)
def test_slow_planned_commands_page_nobody(pager: Pager, commands: list[str]) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        for command in commands:
            await kage(cluster, command)
            await asyncio.sleep(QUIET_S)

    run(scenario, cluster_toml(start="40s"))
    assert pager.lines == []


def test_reboots_agent_restarts_and_changes_page_nobody(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        for name in "ab":
            await cluster[name].restart_agent()
        await cluster.settle()
        await apply(cluster, cluster_toml(start="40s") + 'note = "new"\n' + PAGER)
        await cluster.settle()
        await cluster["a"].reboot(down_s=100)
        await cluster.settle()
        for name in "ab":
            await cluster[name].shut_down()
        for name in "ab":
            cluster[name].boot()
            await asyncio.sleep(QUIET_S)
        await cluster.settle()

    run(scenario)
    assert pager.lines == []


def test_slow_switchover_pages_once_and_not_when_it_is_predicted(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        for node in "ba":
            await kage(cluster, "switchover app --no-wait")
            await cluster.until(lambda node=node: cluster.hosts_running("app-db") == [node])
            await asyncio.sleep(20)
            assert pager.states == ["outage/1 open", "outage/1 resolved"]
        assert [len(cluster[name].notices("outage-overrun")) for name in "ab"] == [1, 0]

    run(scenario, cluster_toml(preset="conservative", start="5s", stop="80s"))


@pytest.mark.parametrize("command", ["switchover app", "restart app-db"])
def test_stalled_planned_start_pages_after_a_minute(pager: Pager, monkeypatch, command: str) -> None:
    async def throttled(kit: VirtualKit) -> None:
        raise Unanswered(kit.tools.tag, "restore", "EC2 throttles the requests")

    async def scenario(cluster: VirtualCluster) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(VirtualKit, "restore", throttled)
            await cluster["a"].kage(*command.split(), "--timeout", "1s")
            await asyncio.sleep(55)
            assert not pager.messages
            await cluster.until(lambda: pager.messages, 15)
            assert "planned work has kept app down" in pager.lines[0]

    run(scenario, cluster_toml(preset="conservative") + resource_toml("app", "other"))
    assert pager.states == ["outage/1 open", "outage/1 resolved"]


@pytest.mark.parametrize(("stop_s", "line"), [(0, 0), (80, 1)])
def test_kill_in_planned_work_pages(pager: Pager, monkeypatch, stop_s: int, line: int) -> None:
    async def remove(kit: VirtualKit) -> None:
        await asyncio.sleep(stop_s)  # A long stop has already opened an incident.
        kit.tools.report_kill("systemd has killed it")
        await kit.force_remove()

    monkeypatch.setattr(VirtualKit, "remove", remove)
    run(lambda cluster: kage(cluster, "switchover app"), cluster_toml(preset="conservative"))
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert pager.lines[line].count("may be lost") == 1


def test_failed_switchover_pages(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        cluster["b"].broken.add("app-db")
        assert (await cluster["a"].kage("switchover", "app", "--node", "b")).code == 1

    run(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved", "standby/1 open"]
    assert "app-db is broken on b" in pager.lines[0]


def test_reboot_that_overruns_pages(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster["b"].shut_down()
        await asyncio.sleep(590)
        assert not pager.messages

    run(scenario, cluster_toml(preset="conservative"))
    assert [sent.text for sent in pager.messages] == [
        (
            "app is in service, but has no standby (planned work has taken more than 10 min: "
            "the agent on b was stopped)"
        )
    ]


def test_managed_pool_pages_for_lost_worker_but_not_for_stop(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml("abc", arbiter=True, settings='workers = ["c"]', hierarchies={})
        for name in "abc":
            cluster[name].edit_config(text + POOL + PAGER)
            cluster[name].boot()
        await cluster.until(lambda: cluster.hosts_running("shop-app"))
        for command in ("pool stop shop", "pool start shop"):
            await kage(cluster, command)
            await asyncio.sleep(QUIET_S)
        cluster["c"].power_off()
        await cluster.until(lambda: pager.open)
        cluster["c"].boot()
        await cluster.until(lambda: not pager.open)

    simulate(scenario)
    assert pager.lines == [
        "outage/1 open: shop is down (c stopped responding)",
        "outage/1 resolved: shop is back on c after N s (c stopped responding)",
    ]


def test_filter_for_failovers_matches_takeover_and_tracks_no_incident(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + PAGER.replace("incident", "failover-begun"))
        cluster["a"].power_off()
        await asyncio.sleep(20)
        assert not cluster["b"].notices("incident")

    simulate(scenario)
    assert [(sent.kind, sent.hierarchy, sent.peer) for sent in pager.messages] == [
        ("failover-begun", "app", "a")
    ]


def test_destination_added_during_outage_is_paged(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml())
        for name in "ab":
            cluster[name].broken.add("app-db")
        await asyncio.sleep(20)
        await apply(cluster, cluster_toml() + PAGER)
        await asyncio.sleep(20)

    simulate(scenario)
    assert pager.states == ["outage/1 open"]


def test_pager_that_is_down_for_all_nodes_gets_one_pair_afterwards(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        pager.cut_off.update("ab")
        for name in "ab":
            cluster[name].agent.conditions.set(Kind.DESTINATION_FAILED, "pager", "no route")
        cluster["a"].running.clear()
        await asyncio.sleep(20)
        assert [len(cluster[name].notices("incident")) for name in "ab"] == [2, 0]
        for name in "ba":
            cluster[name].agent.conditions.clear(Kind.DESTINATION_FAILED, "pager", "it works")
        pager.cut_off.clear()

    run(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]


@pytest.fixture
def path_states(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list whose last item is the result of b's probe of the service, whenever b would probe it."""
    real_status, states = Facade.status, ["ok"]

    def status(facade: Facade, **options: bool) -> StatusReport:
        report = real_status(facade, **options)
        (view,) = report.hierarchies
        path = ClientPathView(tag="app-db", address="10.0.0.9:80", node="b", state=states[-1])
        is_probed = view.owner == "a" and view.nodes["b"].eligible and view.maintenance is None
        return replace(report, hierarchies=[replace(view, client_paths=[path] if is_probed else [])])

    monkeypatch.setattr(Facade, "status", status)
    return states


def test_failed_client_path_is_outage_until_it_answers(pager: Pager, path_states: list[str]) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        for state in ("failed", "pending"):
            path_states.append(state)
            await asyncio.sleep(20)
        await kage(cluster, "maintenance on b")
        await asyncio.sleep(20)
        assert pager.states == ["outage/1 open"]
        assert "does not answer at 10.0.0.9:80 from b" in pager.lines[0]
        path_states.append("ok")
        await kage(cluster, "maintenance off b")

    run(scenario)
    assert not pager.open


@pytest.mark.parametrize(
    ("command", "outcome"),
    [("maintenance on app", "an operator started maintenance"), ("maintenance on a --move", "is back on b")],
)
def test_operator_can_end_incident_of_client_path(
    pager: Pager, path_states: list[str], command: str, outcome: str
) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        path_states.append("failed")
        await cluster.until(lambda: pager.open)
        await kage(cluster, command)

    run(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert outcome in pager.lines[1]
    assert "restarts and moves nothing" in pager.messages[0].did


def test_client_path_that_cannot_be_probed_is_no_certain_outage(pager: Pager, path_states: list[str]) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        path_states.append("unknown")
        await cluster.until(lambda: pager.open)

    run(scenario)
    assert pager.lines == ["outage/1 open: app may be down (b cannot test 10.0.0.9:80)"]


@pytest.mark.parametrize("off_s", [1, 60])
def test_owner_that_crashes_in_maintenance_is_outage_until_service_returns(pager: Pager, off_s: int) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await kage(cluster, "maintenance on app")
        await asyncio.sleep(5)
        cluster["a"].power_off()
        await asyncio.sleep(off_s)
        cluster["a"].boot()
        await asyncio.sleep(QUIET_S)
        assert pager.states == ["outage/1 open"]
        await kage(cluster, "maintenance off app")

    run(scenario)
    assert pager.states == ["outage/1 open", "outage/1 resolved"]


def test_orderly_reboot_in_maintenance_pages_nobody(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await kage(cluster, "maintenance on app")
        await cluster["a"].reboot(down_s=20)

    run(scenario)
    assert pager.lines == []


def test_drill_whose_standby_cannot_start_opens_outage(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        cluster["b"].broken.add("app-db")
        result = await cluster["a"].kage("drill", "switchover", "app", "--back", "--yes")
        assert result.code == 1, result

    run(scenario)
    assert pager.lines[0].startswith("outage/1 open: app is down (virtual (app-db) failed on b"), pager.lines


def test_drill_that_fails_trial_of_only_standby_opens_incident(pager, monkeypatch) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await kage(cluster, "drill switchover app --yes", "a")
        await asyncio.sleep(20)
        failure = message("shortfall-trial", tag="app-db", node="a", address="10.0.0.9:80", why="timed out")
        cluster["b"].agent.readiness.service.record_failure("app", failure)
        await kage(cluster, "switchover app --node a")

    # A virtual hierarchy has no address to probe, so it would pass every trial.
    monkeypatch.setattr(ServiceRecords, "record_service", lambda *_: None)
    run(scenario)
    assert pager.states == ["standby/1 open"]
    assert "app-db did not answer a at 10.0.0.9:80" in pager.lines[0]


def test_address_that_fails_only_until_drill_switches_back_is_outage(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await kage(cluster, "drill switchover app --yes", "a")
        values = {"tag": "app-db", "address": "10.0.0.9:80", "node": "a", "owner": "b", "why": "timed out"}
        text, conditions = message("client-path-failed", seconds=20, **values), cluster["a"].agent.conditions
        conditions.set(Kind.CLIENT_PATH_FAILED, "path", text, hierarchy="app", tag="app-db")
        await kage(cluster, "switchover app --node a")

    run(scenario)
    assert pager.lines[0] == "outage/1 open: app is down (a got no answer from 10.0.0.9:80)"
    assert pager.states == ["outage/1 open", "outage/1 resolved"]


def test_owner_that_knows_its_clients_are_cut_off_opens_outage(pager: Pager) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = message("clients-cut-off", name="app", node="a", why="eni-1 drops packets")
        cluster["a"].agent.conditions.set(Kind.CLIENTS_CUT_OFF, "app", text, hierarchy="app")
        await cluster.until(lambda: pager.open)
        await kage(cluster, "switchover app")

    run(scenario)
    assert pager.lines[0].startswith("outage/1 open: app is down (Clients cannot reach app on a")
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
