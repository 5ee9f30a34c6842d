"""Tests the replication of the records of guided operations, and the commands that they refuse."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from agent.console.guest_view import filter_report
from agent.core.messages import AskKit, Maintain, Maintenance, TrustReplica
from agent.system.operation_lock import Holder, hold_lock
from agent.system.operation_record import OperationRecord
from tests.support.virtual_cluster import cluster_toml, simulate

pytestmark = pytest.mark.slow

RECORD = OperationRecord(hierarchy="app", id="1", kind="restore", node="", user="root", command="kage")


@pytest.fixture
def begin():
    async def begin(host, **fields):
        record = replace(RECORD, id=host.name, **fields)
        locks.enter_context(hold_lock(host.runtime_dir, [record.hierarchy], Holder(id=record.id)))
        return await host.call(host.agent.operations.records.put(record))

    with ExitStack() as locks:
        yield begin


def test_at_most_one_of_two_simultaneous_runs_begins_unless_their_hierarchies_differ(begin):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        refusals = await asyncio.gather(begin(cluster["a"]), begin(cluster["b"]))
        assert len(cluster["a"].status().operations) == refusals.count("") <= 1
        assert not any(await asyncio.gather(*(begin(cluster[node], hierarchy=node) for node in "ab")))

    simulate(scenario)


def test_failover_ignores_the_record_and_a_run_on_the_new_owner_replaces_it(begin):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        assert await begin(cluster["a"]) == ""
        for command in (
            TrustReplica(hierarchy="app", node="b", first=False),
            AskKit(hierarchy="app", tag="app-db", node="a", verb="create"),
        ):
            assert "is running on a" in (await cluster["b"].call(cluster["b"].agent.command(command))).text
        cluster["a"].power_off()
        await cluster.settle()
        assert await begin(cluster["b"]) == ""
        cluster["a"].boot()
        await asyncio.sleep(5)
        assert [record.node for record in cluster["a"].status().operations] == ["b"]

    simulate(scenario)


@pytest.mark.parametrize(("announced", "owner"), [(False, "a"), (True, "b")])
def test_record_postpones_an_evacuation_unless_an_aws_event_is_due(begin, announced, owner):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        host = cluster["a"]
        assert await begin(host) == ""
        record = Maintenance(node="a", since_ms=0, until_ms=2**50, moves=True, announced=announced)
        assert (await host.call(host.agent.command(Maintain(word=record)))).accepted
        await asyncio.sleep(10)
        assert host.status().hierarchies[0].owner == owner

    simulate(scenario)


def test_owner_that_is_cut_off_from_its_targets_hands_over_despite_a_record(begin, monkeypatch):
    async def scenario(cluster):
        await cluster.start(cluster_toml())
        assert await begin(cluster["a"]) == ""
        monkeypatch.setattr(
            "agent.core.policy.reachability.handover_target",
            lambda context, *_: "b" if context.state.me == "a" else None,
        )
        await asyncio.sleep(10)
        assert cluster["a"].status().hierarchies[0].owner == "b"

    simulate(scenario)


def test_guest_does_not_see_the_url_in_a_command():
    assert b"secret" not in filter_report(b'{"command": "kage protect app --check http://:80/?secret"}')
