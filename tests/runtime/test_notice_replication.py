"""Tests the replication of notices between up to three nodes, over real comm paths on loopback addresses."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from agent.comm import comm
from agent.comm.rpc import PeerRpc
from agent.core.effects import Kind, Notice, Severity
from agent.core.ids import Instant, NodeId
from agent.core.messages import RpcMessage, RpcResponse
from agent.runtime import notice_replication as module
from agent.runtime.notice_replication import MAX_BATCH_BYTES, REFRESH_TIMEOUT_S, NodeSource, NoticeReplicator
from agent.storage.notice_log import NoticeLog
from tests.comm.harness import A, Agent, B, C, two_paths
from tests.support.ports import free_port
from tests.support.services import reraise
from tests.support.waiting import on_loop, until

pytestmark = pytest.mark.slow

NODES = (A, B, C)


class ReplicatingNode:
    """The parts of an agent that replication needs: comm, peer RPC, the notice log and the replicator."""

    def __init__(self, home: Path, me: NodeId, port: int) -> None:
        (state := home / me).mkdir(exist_ok=True)
        self.comm = Agent(me, two_paths(port, NODES)).comm
        self.log = NoticeLog(state / "events.jsonl", me)
        self.rpc = PeerRpc(self.comm, reraise)
        others = [each for each in NODES if each != me]
        self.history = NoticeReplicator(
            me, others, self.log, rpc=self.rpc, path=state / "events-of-others.jsonl"
        )
        self.log.on_add = self.history.on_local_notice

    def emit(self, *texts: str) -> None:
        for text in texts:
            self.log.add(Notice(at=Instant(1), kind=Kind.PAUSED, severity=Severity.INFO, text=text))

    def notices_from(self, node: NodeId) -> list[str]:
        return [each.notice.text for each in self.history.notices_by_node().get(node, ())]

    async def sources(self) -> dict[NodeId, NodeSource]:
        return {each.node: each for each in await self.history.refresh()}

    @asynccontextmanager
    async def running(self, *, serve_rpc: bool = True) -> AsyncIterator[None]:
        """Run the node during the block. On exit, flush the replicated notices and cancel without a
        goodbye.
        """
        await self.log.load()
        async with asyncio.TaskGroup() as group:
            works = [self.comm.run(), self.history.run(), *([self.rpc.run()] if serve_rpc else [])]
            tasks = [group.create_task(work) for work in works]
            try:
                yield
            finally:
                await self.history.flush()
                for task in tasks:
                    task.cancel()

    async def wait_connected(self, *nodes: NodeId) -> None:
        await until(lambda: not any(self.rpc.unavailable_reason(each) for each in nodes))


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the refresh timeout, because a peer on a busy host may need more than a second to respond."""
    monkeypatch.setattr(module, "REFRESH_TIMEOUT_S", 20.0)


@on_loop
async def test_notices_replicate_to_every_node_in_order(tmp_path: Path) -> None:
    port = free_port()
    a, b, c = (ReplicatingNode(tmp_path, each, port) for each in NODES)
    async with a.running(), b.running(), c.running():
        a.emit("one", "two")
        b.emit("three")
        for node in (a, b, c):
            await until(
                lambda node=node: (node.notices_from(A), node.notices_from(B)) == (["one", "two"], ["three"])
            )


@pytest.mark.usefixtures("patient")
@on_loop
async def test_notices_of_dead_node_are_relayed_by_its_peers(tmp_path: Path) -> None:
    port = free_port()
    a, b, c = (ReplicatingNode(tmp_path, each, port) for each in NODES)
    async with b.running():
        async with a.running():
            a.emit("its last words")
            await until(lambda: b.notices_from(A))
        async with c.running():  # Node c was down while a was running.
            await until(lambda: c.notices_from(A) == ["its last words"])
            sources = await c.sources()
            assert sources[A].error == "the node is unreachable"
            assert sources[B].error == ""


@on_loop
async def test_returning_node_fetches_and_persists_missed_notices(tmp_path: Path) -> None:
    port = free_port()
    a, b = ReplicatingNode(tmp_path, A, port), ReplicatingNode(tmp_path, B, port)
    async with b.running():
        async with a.running():
            b.emit("before")
            await until(lambda: a.notices_from(B))
        b.emit("meanwhile")
        a = ReplicatingNode(tmp_path, A, port)
        async with a.running():
            await until(lambda: a.notices_from(B) == ["before", "meanwhile"])
    again = ReplicatingNode(tmp_path, A, port)
    async with again.running():
        # b is down, so these come from a's disk.
        await until(lambda: again.notices_from(B) == ["before", "meanwhile"])


@on_loop
async def test_own_notices_lost_in_power_cut_are_recovered_from_peers(tmp_path: Path) -> None:
    port = free_port()
    a, b = ReplicatingNode(tmp_path, A, port), ReplicatingNode(tmp_path, B, port)
    async with b.running():
        async with a.running():
            a.emit("written")
            await a.log.flush()
            kept = (tmp_path / A / "events.jsonl").read_bytes()
            a.emit("not written yet")
            await until(lambda: b.notices_from(A) == ["written", "not written yet"])
        (tmp_path / A / "events.jsonl").write_bytes(kept)
        a = ReplicatingNode(tmp_path, A, port)
        async with a.running():
            long = [f"{number}: {'x' * 200}" for number in range(100)]  # More than fits in one batch.
            a.emit(*long)
            b.emit("meanwhile")
            whole = ["written", "not written yet", *long]
            await until(lambda: (a.notices_from(A), a.notices_from(B)) == (whole, ["meanwhile"]))
            await a.log.flush()
    again = ReplicatingNode(tmp_path, A, port)
    async with again.running():
        await until(lambda: again.notices_from(A) == whole)  # b is down, so these come from a's disk.


@pytest.mark.usefixtures("patient")
@on_loop
async def test_large_backlog_is_sent_in_bounded_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port()
    a, b = ReplicatingNode(tmp_path, A, port), ReplicatingNode(tmp_path, B, port)
    letters, say = list[int](), comm.Comm.send_rpc

    def weighed(self: comm.Comm, to: NodeId, aside: RpcMessage) -> None:
        if isinstance(aside, RpcResponse):
            letters.append(len(aside.body or b""))
        say(self, to, aside)

    monkeypatch.setattr(comm.Comm, "send_rpc", weighed)
    texts = [f"{number}: {'x' * 200}" for number in range(1_000)]
    a.emit(*texts)
    async with a.running(), b.running():
        await b.wait_connected(A)
        await until(lambda: b.notices_from(A) == texts)
        assert (await b.sources())[A].error == ""
    assert max(letters) < 1.1 * MAX_BATCH_BYTES
    assert len(letters) > 20


@on_loop
async def test_refresh_times_out_and_reports_unresponsive_peer(tmp_path: Path) -> None:
    port = free_port()
    a, b, c = (ReplicatingNode(tmp_path, each, port) for each in NODES)
    async with a.running(serve_rpc=False), b.running(), c.running():
        await c.wait_connected(A, B)
        b.emit("all is well")
        sources = await c.sources()
        waited = re.fullmatch(r"the node did not reply within (\S+) s", sources[A].error)
        assert waited is not None
        assert float(waited[1]) <= REFRESH_TIMEOUT_S
        assert (sources[B].error, c.notices_from(B)) == ("", ["all is well"])


@pytest.mark.usefixtures("patient")
@on_loop
async def test_refresh_measures_clock_offset_of_peer(tmp_path: Path) -> None:
    port = free_port()
    a, b = ReplicatingNode(tmp_path, A, port), ReplicatingNode(tmp_path, B, port)

    async def an_hour_ahead(asked: module._NoticesRequest) -> module._NoticesResponse:
        news = await a.history._handle_request(asked)
        return msgspec.structs.replace(news, time=news.time + 3_600)

    async with a.running(), b.running():
        await b.wait_connected(A)
        # The tolerance is large because a busy host may pause during the request.
        assert (await b.sources())[A].ahead_s == pytest.approx(0, abs=60)
        a.rpc.register(module.EVENTS, an_hour_ahead)
        assert (await b.sources())[A].ahead_s == pytest.approx(3_600, abs=60)


@on_loop
async def test_malformed_request_is_rejected_and_replication_continues(tmp_path: Path) -> None:
    port = free_port()
    a, b = ReplicatingNode(tmp_path, A, port), ReplicatingNode(tmp_path, B, port)
    async with a.running(), b.running():
        await b.wait_connected(A)
        for topic, body in (
            (module.EVENTS.topic, b"{"),
            (module.EVENTS.topic, b'{"after": 5}'),
            ("weather", b""),
        ):
            with pytest.raises(module.PeerUnavailableError, match="a different version"):
                await b.rpc._exchange(A, topic, body, 5.0)
        a.emit("still here")
        await until(lambda: b.notices_from(A) == ["still here"])
