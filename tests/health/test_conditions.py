"""Tests that the conditions of one node reach the health state of the others, and that they end."""

import asyncio
from typing import Any

import pytest

from agent.core.effects import Kind, Lasting
from agent.core.events import AddressChecked
from agent.core.ids import Tag
from agent.core.text.phrases import message
from agent.health.conditions import LIST
from agent.i18n import texts
from agent.notify.contract import NotSentError
from agent.system.clock import boottime_ms
from recovery_kits.contract import Check, KitError
from tests.pools.test_maintenance import POOL
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.host import Host

pytestmark = pytest.mark.slow

TEXT = cluster_toml("ab")
PAGER = '\n[notify.pager]\nkind = "webhook"\nurl = "http://127.0.0.1:9/hook"\nseverity = "info"\n'


async def on(host: Host, function: Any, *arguments: Any, **keywords: Any) -> None:
    """Call a function inside the agent's process, whose clock it needs."""

    async def call() -> None:
        function(*arguments, **keywords)

    await host.call(call())


async def expect(host: Host, text: str = "", *arguments: str) -> None:
    """Assert that `kage status --check` warns of `text`, or that it finds nothing if `text` is empty."""
    result = await host.kage("status", "--check", *arguments)
    assert (result.code, text in result.stdout) == (1 if text else 0, True), result.stdout


async def apply(host: Host, text: str) -> None:
    file = host.config_file.with_name("new.toml")
    file.write_text(text)
    result = await host.kage("config", "apply", str(file))
    assert result.code == 0, result
    await asyncio.sleep(10)


def test_every_lasting_kind_reaches_health_and_metrics_until_it_is_cleared() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT)
        a, b = cluster["a"], cluster["b"]
        for kind in Kind:
            if isinstance(kind.course, Lasting) and kind.course.health == "degraded":
                await on(b, b.agent.conditions.set, kind, "thing", "it is broken", announce=False)
                await expect(a, "On b: it is broken")
                assert 'kagemusha_health_state{state="degraded"} 1' in (await a.kage("metrics")).stdout
                assert f'node="b",kind="{kind.value}",subject="thing"' in (await b.kage("metrics")).stdout
                await on(b, b.agent.conditions.clear, kind, "thing")
                await expect(a)

    simulate(scenario)


def test_core_condition_and_rejected_file_are_shown_once_on_every_node_until_they_end() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT)
        a, b = cluster["a"], cluster["b"]
        await on(b, lambda: b.agent.feed(AddressChecked(boottime_ms(), False)))
        await expect(a, "On b: This host has none of the comm path addresses")
        await on(b, lambda: b.agent.feed(AddressChecked(boottime_ms(), True)))
        b.edit_config(TEXT + "\n[nonsense]\n")
        await b.kage("config", "reload")
        await expect(a, "nonsense")
        assert (await b.kage("status")).stdout.count("previous configuration") == 1
        b.edit_config(TEXT)
        await b.kage("config", "reload")
        await asyncio.sleep(5)
        await expect(a)

    simulate(scenario)


def test_dead_destination_degrades_health_until_it_is_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    class DeadDestination:
        async def warm_up(self) -> None: ...

        async def send(self, _message: object) -> None:
            raise NotSentError("connection refused")

    monkeypatch.setattr("agent.notify.notifier.open_destination", lambda *_, **__: DeadDestination())

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT + PAGER)
        await asyncio.sleep(150)
        await expect(cluster["a"], "On b: Cannot deliver to the notification destination pager")
        await apply(cluster["a"], TEXT + resource_toml("app", "web") + PAGER)  # This restarts the outboxes.
        await expect(cluster["a"], "destination pager")
        await apply(cluster["a"], TEXT + resource_toml("app", "web"))
        await expect(cluster["a"])

    simulate(scenario)


def test_kit_conditions_affect_only_their_hierarchy_and_end_with_a_move_or_a_deletion() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml("ab", hierarchies={"app": "ab", "other": "ab"})
        await cluster.start(text + resource_toml("app", "lb"))
        (name,) = cluster.hosts_running("lb")
        owner, standby = cluster[name], cluster["b" if name == "a" else "a"]
        conditions = owner.agent.kits[Tag("lb")].tools.conditions
        await on(owner, conditions.set, "class-late", "orders", "orders are late")
        await expect(standby, "orders are late", "app")
        await expect(standby, "", "other")
        await on(owner, conditions.set, "certificate-expiring", "certificates", "it expires")
        assert (await owner.kage("switchover", "app")).code == 0
        assert [view.subject for view in owner.status().conditions] == ["lb/certificates"]
        await expect(standby, "it expires")
        await on(owner, owner.agent.conditions.set, Kind.UNGUARDED, "lb", "set by a service", tag=Tag("lb"))
        await apply(owner, text + resource_toml("app", "lb", start="200ms"))  # This replaces the kit.
        assert [view.text for view in owner.status().conditions] == ["set by a service"]
        await apply(owner, text)
        await expect(standby)

    simulate(scenario)


def test_peer_is_queried_only_for_a_reader_and_is_not_healthy_without_a_response() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT)
        queries = list[None]()

        async def hang(_request: None) -> Any:
            queries.append(None)
            await asyncio.Event().wait()

        cluster["b"].agent.rpc.register(LIST, hang)
        await asyncio.sleep(60)
        assert not queries
        await expect(cluster["a"], "The active conditions of b are unknown")

    simulate(scenario)


def test_condition_of_a_worker_reaches_every_voter_in_the_readers_language(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        for name in "abcde":
            cluster[name].edit_config(
                cluster_toml("abecd", settings='workers = ["c", "d"]', hierarchies={}) + POOL
            )
            cluster[name].boot()
        await cluster.until(lambda: cluster.hosts_running("shop-app"))
        worker, text = cluster["d"], message("store-fails", node="d", why="ENOSPC")
        await on(worker, worker.agent.conditions.set, Kind.STORE_FAILED, "disk", text)
        await asyncio.sleep(10)
        monkeypatch.setenv("KAGE_LANG", "ja")
        assert texts("ja").render(text) in (await worker.kage("status")).stdout.splitlines()[0]
        for name in "abe":
            await expect(cluster[name], texts("ja").render(text))
        await on(worker, worker.agent.conditions.clear, Kind.STORE_FAILED, "disk")
        await asyncio.sleep(10)
        await expect(cluster["b"])

    simulate(scenario)


def test_policy_violation_is_shown_on_both_nodes_until_the_last_policy_is_deleted() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT + '\n[health.old]\nof = ["app"]\nolder_than = "1min"\nmode = "monitor"\n')
        await asyncio.sleep(90)
        for name in "ab":
            await expect(cluster[name], "violates the health policy old")
        await apply(cluster["a"], TEXT)
        for name in "ab":
            await expect(cluster[name])

    simulate(scenario)


def test_path_between_two_other_nodes_lowers_health_unless_one_of_them_is_lost() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc"))
        cluster.network.cut("b", "c")
        await asyncio.sleep(15)
        await expect(cluster["a"], "On b: Heartbeats to c do not get through on net1")
        cluster.network.heal()
        await asyncio.sleep(15)
        await expect(cluster["a"])
        cluster["c"].power_off()
        await asyncio.sleep(15)
        assert "On b" not in (await cluster["a"].kage("status", "--check")).stdout

    simulate(scenario)


def test_inconclusive_check_and_failing_kit_task_lower_the_health_on_the_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    faults, quick_check = set[str](), VirtualKit.quick_check

    async def check(kit: VirtualKit) -> Check:
        return Check.unknown("no response") if "check" in faults else await quick_check(kit)

    async def attend(_kit: VirtualKit) -> None:
        while True:
            await asyncio.sleep(1)
            if "task" in faults:
                raise KitError("no response")

    monkeypatch.setattr(VirtualKit, "quick_check", check)
    monkeypatch.setattr(VirtualKit, "attend", attend)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(TEXT)
        standby = cluster["b" if cluster.hosts_running("app-db") == ["a"] else "a"]
        for fault in ("check", "task"):
            faults.add(fault)
            await asyncio.sleep(90)
            assert (await standby.kage("status", "--check")).code != 0, fault
            faults.clear()
            await asyncio.sleep(65)
            await expect(standby)

    simulate(scenario)
