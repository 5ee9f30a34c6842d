"""Tests what whole agents do while their stores are slow or unusable."""

import asyncio
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace

from agent.api.reports.operation_record import OperationRecord
from agent.core.messages import AskKit, TakeOutOfService
from agent.decoding import decode_json
from agent.moves.operations.records import StoredRecords
from agent.storage.stores import Place, Rule, StoreKind
from tests.stores.owners import OWNERS, locate
from tests.stores.slow_reads import SlowReads
from tests.support.virtual_cluster import cluster_toml, simulate

pytestmark = pytest.mark.slow

CONFINING = OperationRecord(
    hierarchy="app",
    id="1",
    kind="add-directory",
    node="a",
    user="root",
    command="kage protect app",
    state="interrupted",
    confined=("app-db",),
)


async def fail_over_during_slow_read(cluster, monkeypatch, stored):
    """Boot b with a slow `operations.json`, and let it take over from a."""
    await cluster.start(cluster_toml())
    host = cluster["b"]
    host.power_off()
    locate(StoreKind.OPERATIONS, host.state_dir).write_bytes(msgspec.json.encode(stored))
    reads = SlowReads(monkeypatch, host, [StoreKind.OPERATIONS])
    host.boot()
    await cluster.settle()
    cluster["a"].power_off()
    await asyncio.sleep(600)
    assert host.status().hierarchies[0].owner == "b"
    assert cluster.hosts_running("app-db") == []
    return reads


def test_start_waits_for_operations_without_failing_and_names_the_file(monkeypatch):
    async def scenario(cluster):
        reads = await fail_over_during_slow_read(cluster, monkeypatch, {})
        host = cluster["b"]
        assert "b is still reading" in (await host.kage("status")).stdout
        (alarm,) = host.notices("resource-unknown")
        assert "operations.json" in alarm.notice.text
        reads.release()
        await cluster.settle(10)
        assert cluster.hosts_running("app-db") == ["b"]
        assert not host.notices("resource-failed")

    simulate(scenario)


def test_record_that_is_read_late_still_confines_the_service(monkeypatch):
    async def scenario(cluster):
        reads = await fail_over_during_slow_read(cluster, monkeypatch, {"app": [CONFINING]})
        reads.release()
        await asyncio.sleep(30)
        assert not cluster.happened("started")[1:]
        assert "only a has all of its data" in cluster["b"].agent.operations.check_start("app-db")

    simulate(scenario)


def test_slow_operations_affect_neither_a_running_service_nor_its_stop(monkeypatch):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        host = cluster["a"]
        SlowReads(monkeypatch, host, [StoreKind.OPERATIONS])
        await host.restart_agent()
        await asyncio.sleep(60)
        assert cluster.is_settled()
        assert not cluster.happened("stopped")
        assert not host.notices("resource-unknown")
        erase = AskKit(hierarchy="app", tag="app-db", node="a", verb="create")
        assert "is still reading" in (await host.call(host.agent.command(erase))).text
        assert "is still reading" in await host.call(host.agent.operations.check_change(host.agent.config))
        assert "is still reading" in await host.call(host.agent.operations.records.put(CONFINING))
        assert (await host.call(host.agent.command(TakeOutOfService(hierarchy="app")))).accepted
        await cluster.until(lambda: not host.running, 2)

    simulate(scenario)


def test_planned_move_to_a_node_that_is_still_reading_operations_is_refused(monkeypatch):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        reads = SlowReads(monkeypatch, cluster["b"], [StoreKind.OPERATIONS])
        await cluster["b"].restart_agent()
        await cluster.settle()
        for command in (("ready",), ("switchover", "app"), ("in-service", "app", "--node", "b")):
            result = await cluster["a"].kage(*command)
            assert result.code != 0
            assert "b is still reading" in result.stdout + result.stderr
            assert not cluster.happened("stopped")
        reads.release()
        await asyncio.sleep(5)
        assert (await cluster["a"].kage("switchover", "app")).code == 0
        assert cluster.hosts_running("app-db") == ["b"]

    simulate(scenario)


def test_records_of_a_peer_are_merged_with_a_file_that_is_read_late(monkeypatch):
    async def scenario(cluster):
        paths = {name: locate(StoreKind.OPERATIONS, cluster[name].state_dir) for name in "ab"}
        for name, path in paths.items():
            path.write_bytes(msgspec.json.encode({name: [replace(CONFINING, hierarchy=name)]}))
        reads = SlowReads(monkeypatch, cluster["b"], [StoreKind.OPERATIONS])
        await cluster.start(cluster_toml())
        await asyncio.sleep(30)
        assert [record.hierarchy for record in cluster["b"].status().operations] == ["a"]
        assert set(decode_json(paths["b"].read_bytes(), type=StoredRecords)) == {"b"}
        reads.release()
        await asyncio.sleep(10)
        for path in paths.values():
            assert set(decode_json(path.read_bytes(), type=StoredRecords)) == {"a", "b"}

    simulate(scenario)


def test_other_slow_stores_delay_neither_the_agent_nor_a_start(monkeypatch):
    async def scenario(cluster, stores):
        with monkeypatch.context() as patches:
            SlowReads(patches, cluster["a"], stores)
            await cluster.start(cluster_toml())
        return cluster.happened("started")[0].at_s

    usual_s = simulate(partial(scenario, stores=()))
    assert simulate(partial(scenario, stores=OWNERS.keys() - {StoreKind.OPERATIONS})) < usual_s + 1


@pytest.mark.parametrize("fault", ["not UTF-8", "failed read"])
def test_agent_starts_its_service_although_all_stores_are_unusable(fault):
    rules = {Rule.SET_ASIDE, Rule.SET_ASIDE_IF_DAMAGED} if fault == "not UTF-8" else {Rule.SET_ASIDE}

    async def scenario(cluster):
        host = cluster["a"]
        for store in StoreKind:
            if store.place is Place.STATE and store.rule in rules:
                path = locate(store, host.state_dir)
                if fault == "failed read":
                    path.mkdir()
                else:
                    path.write_bytes(b'{"\xff": 1}')
        await cluster.start(cluster_toml())
        await asyncio.sleep(60)
        assert cluster.hosts_running("app-db") == ["a"]
        assert not host.notices("duty-broke")
        reports = " ".join(entry.notice.text for entry in host.notices("store-failed"))
        for name in ("operations", "readiness", "service-records", "footprints", "client-paths", "pools"):
            assert f"{name}.json.damaged" in reports

    simulate(scenario)


def test_every_file_of_a_running_agent_has_a_row():
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        await cluster["a"].kage("switchover", "app")
        await asyncio.sleep(60)
        home = cluster["a"].state_dir
        listed = {
            path for store in StoreKind if store.place is Place.STATE for path in home.glob(store.pattern)
        }
        assert {path for path in home.rglob("*") if path.is_file()} == listed

    simulate(scenario)
