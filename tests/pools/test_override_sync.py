"""Tests that load balancers catch up with the drains and rule switches that they missed."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agent.comm.rpc import PeerRpc, PeerUnavailableError
from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.toml.host_port import HostPort
from agent.core.ids import NodeId, Tag
from agent.notify import conditions
from agent.pools import override_sync
from agent.pools.override_sync import OverrideSync
from agent.runtime.view import ClusterView
from recovery_kits.contract import Site
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.testing import tools
from tests.support.services import Unavailable, make_context, reraise
from tests.support.waiting import until

MEMBER = "127.0.0.1:8080"


class _Node(PeerRpc, ClusterView):
    """A node with a real kit whose HAProxy is not running. It is its own RPC endpoint and cluster view."""

    def __init__(self, name: str, home: Path, nodes: Mapping[str, _Node]) -> None:
        PeerRpc.__init__(self, Unavailable(), reraise)
        self.name, self.home, self._nodes = name, home / name, nodes
        self.responses = list[bytes]()
        site = Site(cluster="garoon", state_dir=self.home, runtime_dir=self.home)
        pool = Pool("shop", PoolTable(members=(MEMBER,)))
        parameters = HaproxyParameters(listen=(HostPort("127.0.0.1", 80),), pool=pool)
        self.kit = HaproxyKit(parameters, replace(tools(Unavailable()), site=site))
        context = make_context(name, rpc=self, cluster=self, emit=lambda *_, **__: None)
        self.sync = OverrideSync(context, lambda: {Tag("lb"): self.kit})

    def alive_peers(self) -> list[NodeId]:
        return [NodeId(name) for name in (*self._nodes, "older") if name != self.name]

    def incarnation_of(self, peer: NodeId) -> int:
        return 1

    async def _exchange(self, peer: NodeId, topic: str, body: bytes, timeout_s: float) -> bytes:
        if peer not in self._nodes:
            raise PeerUnavailableError("unknown topic")
        response = await self._nodes[peer]._handlers[topic].handle(body)
        assert response is not None
        self.responses.append(response)
        return response

    def active(self, kind: str) -> set[str]:
        """Return the names of the stored overrides that have no expiry time."""
        stored = [json.loads(file.read_text()) for file in (self.home / "haproxy" / kind).glob("*.json")]
        return {name for entries in stored for name, entry in entries.items() if entry["until"] is None}


def test_returning_node_gets_new_overrides_and_revives_no_ended_drain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(override_sync, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(override_sync, "SYNC_INTERVAL_S", 0.01)
    nodes = dict[str, _Node]()
    nodes |= {name: _Node(name, tmp_path, nodes) for name in "ab"}
    stayed, returned = nodes.values()

    async def scenario() -> None:
        for node in (stayed, returned):
            await node.kit.control("drain", {"name": MEMBER, "version": "2000"})
        await stayed.kit.control("end-drain", {"name": MEMBER, "version": "1000"})  # The clock went back.
        await stayed.kit.control("drain", {"name": "127.0.0.2:8080"})
        await stayed.kit.control("rule", {"name": "closed", "on": "yes"})
        running = asyncio.gather(stayed.sync.run(), returned.sync.run())
        await until(lambda: stayed.responses[-2:] == returned.responses[-2:] == [b'""'] * 2)
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running

    asyncio.run(scenario())
    for node in (stayed, returned):
        assert (node.active("drains"), node.active("rules")) == ({"127.0.0.2:8080"}, {"closed"})


def test_sync_that_keeps_failing_endangers_takeover(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = _Node("a", tmp_path, {})
    monkeypatch.setattr(node.kit, "control", AsyncMock(side_effect=TimeoutError))
    table = node.sync._context.conditions
    for at_s in range(0, 60, 10):
        assert not table.active()
        monkeypatch.setattr(conditions, "boottime_ms", lambda at_s=at_s: at_s * 1_000)
        asyncio.run(node.sync._control(Tag("lb"), "export"))
    (view,) = (conditions.condition_view(found, "a") for found in table.active())
    assert conditions.find_endangering_task(view) == "balancer overrides"
