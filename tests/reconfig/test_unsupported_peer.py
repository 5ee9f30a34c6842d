"""Tests with whole agents that a peer of an unsupported release blocks changes, but not the service."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.api.reports.operation_record import PROTECT, OperationRecord
from agent.comm.comm import Comm
from agent.core.protocol_version import OLDEST_SUPPORTED_VERSION
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

pytestmark = pytest.mark.slow

OLD = cluster_toml("ab")
NEW = OLD.replace('id = "app-db"', 'id = "migrated"')
REFUSAL = "b runs a release that is too old"


@pytest.fixture
def old_nodes(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Return the nodes whose heartbeats announce an unsupported version. The set starts with b."""
    nodes, build = {"b"}, Comm._build_heartbeat

    def build_heartbeat(comm, *arguments):
        frame = build(comm, *arguments)
        return replace(frame, vocabulary=OLDEST_SUPPORTED_VERSION - 1) if comm.me in nodes else frame

    monkeypatch.setattr(Comm, "_build_heartbeat", build_heartbeat)
    return nodes


@pytest.mark.parametrize("entrance", ["apply", "apply on the old node", "reload"])
def test_configuration_change_is_refused_until_peer_is_upgraded(old_nodes: set[str], entrance: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(OLD)
        Path("new.toml").write_text(NEW)  # noqa: ASYNC240 (the simulation runs in virtual time)
        if entrance == "reload":
            cluster["a"].edit_config(NEW)
            result = await cluster["a"].kage("config", "reload")
            cluster["a"].edit_config(OLD)
        else:
            result = await cluster["a" if entrance == "apply" else "b"].kage("config", "apply", "new.toml")
        assert result.code != 0
        assert REFUSAL in result.stdout + result.stderr
        await asyncio.sleep(60)
        assert cluster.hosts_running("app-db") == ["a"]
        assert len(cluster["a"].notices("peer-unsupported")) == 1
        old_nodes.clear()
        await cluster["b"].restart_agent()
        await cluster.settle()
        result = await cluster["a"].kage("config", "apply", "new.toml")
        assert result.code == 0, result
        assert not cluster.happened("fenced", "forced")

    simulate(scenario)


@pytest.mark.usefixtures("old_nodes")
def test_status_names_the_peer_and_no_planned_move_reaches_it() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(OLD)
        cluster["b"].agent.comm.config_digest = "of-the-bytes"  # The first release computes it otherwise.
        await asyncio.sleep(2)
        status = (await cluster["a"].kage("status")).stdout
        assert REFUSAL in status
        assert "different active configuration" not in status
        for command in (("switchover", "app"), ("switchover", "app", "--node", "b", "--force"), ("leave",)):
            result = await cluster["a"].kage(*command)
            assert result.code != 0
            assert "too old" in result.stdout + result.stderr, result
        assert cluster.hosts_running("app-db") == ["a"]
        cluster["a"].power_off()
        await cluster.until(lambda: cluster.hosts_running("app-db") == ["b"], 60)

    simulate(scenario)


@pytest.mark.usefixtures("old_nodes")
def test_guided_command_is_refused() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(OLD)
        record = OperationRecord(
            id="run", kind=PROTECT, hierarchy="shop", node="a", command="kage protect", user="root"
        )
        assert REFUSAL in await cluster["a"].call(cluster["a"].agent.operations.records.put(record))

    simulate(scenario)
