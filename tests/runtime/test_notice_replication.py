"""Tests the replication of notices between up to three nodes, over real comm paths on loopback addresses."""

from __future__ import annotations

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
from agent.core.messages import Aside, Told
from agent.runtime import notice_replication as module
from agent.runtime.notice_replication import FRESH_WITHIN_S, MOST_BYTES, History, NodeSource
from agent.storage.notice_log import NoticeLog
from tests.comm.world import A, Agent, B, C, two_paths
from tests.support.ports import free_port
from tests.support.services import reraise
from tests.support.waiting import on_loop, until

NODES = (A, B, C)


class Node:
    """The parts of an agent that replication needs: comm, peer RPC, the notice log and the replicator."""

    def __init__(self, home: Path, me: NodeId, port: int) -> None:
        (state := home / me).mkdir(exist_ok=True)
        self.comm = Agent(me, two_paths(port, NODES)).comm
        self.log = NoticeLog(state / "events.jsonl", me)
        self.colleagues = PeerRpc(self.comm, reraise)
        others = [each for each in NODES if each != me]
        self.history = History(
            me, others, self.log, colleagues=self.colleagues, path=state / "events-of-others.jsonl"
        )
        self.log.on_add = self.history.noticed

    def tell(self, *texts: str) -> None:
        for text in texts:
            self.log.add(Notice(at=Instant(1), kind=Kind.PAUSED, severity=Severity.INFO, text=text))

    def knows(self, node: NodeId) -> list[str]:
        return [each.notice.text for each in self.history.known().get(node, ())]

    async def sources(self) -> dict[NodeId, NodeSource]:
        return {each.node: each for each in await self.history.refresh()}

    @asynccontextmanager
    async def on(self, *, answers: bool = True) -> AsyncIterator[None]:
        """Run the node during the block. On exit, flush the replicated notices and cancel without a
        goodbye.
        """
        await self.log.load()
        async with asyncio.TaskGroup() as group:
            works = [self.comm.run(), self.history.run(), *([self.colleagues.run()] if answers else [])]
            tasks = [group.create_task(work) for work in works]
            try:
                yield
            finally:
                await self.history.flush()
                for task in tasks:
                    task.cancel()

    async def hears(self, *nodes: NodeId) -> None:
        await until(lambda: not any(self.colleagues.why_silent(each) for each in nodes))


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the refresh timeout, because a peer on a busy host may need more than a second to respond."""
    monkeypatch.setattr(module, "FRESH_WITHIN_S", 20.0)


@on_loop
async def test_notices_replicate_to_every_node_in_order(tmp_path: Path) -> None:
    port = free_port()
    a, b, c = (Node(tmp_path, each, port) for each in NODES)
    async with a.on(), b.on(), c.on():
        a.tell("one", "two")
        b.tell("three")
        for node in (a, b, c):
            await until(lambda node=node: (node.knows(A), node.knows(B)) == (["one", "two"], ["three"]))


@pytest.mark.usefixtures("patient")
@on_loop
async def test_notices_of_dead_node_are_relayed_by_its_peers(tmp_path: Path) -> None:
    port = free_port()
    a, b, c = (Node(tmp_path, each, port) for each in NODES)
    async with b.on():
        async with a.on():
            a.tell("its last words")
            await until(lambda: b.knows(A))
        async with c.on():  # Node c was down while a was running.
            await until(lambda: c.knows(A) == ["its last words"])
            sources = await c.sources()
            assert sources[A].trouble == "it isn't heard"
            assert sources[B].trouble == ""


@on_loop
async def test_returning_node_fetches_and_persists_missed_notices(tmp_path: Path) -> None:
    port = free_port()
    a, b = Node(tmp_path, A, port), Node(tmp_path, B, port)
    async with b.on():
        async with a.on():
            b.tell("before")
            await until(lambda: a.knows(B))
        b.tell("meanwhile")
        a = Node(tmp_path, A, port)
        async with a.on():
            await until(lambda: a.knows(B) == ["before", "meanwhile"])
    again = Node(tmp_path, A, port)
    async with again.on():
        # b is down, so these come from a's disk.
        await until(lambda: again.knows(B) == ["before", "meanwhile"])


@on_loop
async def test_own_notices_lost_in_power_cut_are_recovered_from_peers(tmp_path: Path) -> None:
    port = free_port()
    a, b = Node(tmp_path, A, port), Node(tmp_path, B, port)
    async with b.on():
        async with a.on():
            a.tell("written")
            await a.log.flush()
            kept = (tmp_path / A / "events.jsonl").read_bytes()
            a.tell("not written yet")
            await until(lambda: b.knows(A) == ["written", "not written yet"])
        (tmp_path / A / "events.jsonl").write_bytes(kept)
        a = Node(tmp_path, A, port)
        async with a.on():
            long = [f"{number}: {'x' * 200}" for number in range(100)]  # More than fits in one batch.
            a.tell(*long)
            b.tell("meanwhile")
            whole = ["written", "not written yet", *long]
            await until(lambda: (a.knows(A), a.knows(B)) == (whole, ["meanwhile"]))
            await a.log.flush()
    again = Node(tmp_path, A, port)
    async with again.on():
        await until(lambda: again.knows(A) == whole)  # b is down, so these come from a's disk.


@pytest.mark.usefixtures("patient")
@on_loop
async def test_large_backlog_is_sent_in_bounded_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port()
    a, b = Node(tmp_path, A, port), Node(tmp_path, B, port)
    letters, say = list[int](), comm.Comm.say_aside

    def weighed(self: comm.Comm, to: NodeId, aside: Aside) -> None:
        if isinstance(aside, Told):
            letters.append(len(aside.body or b""))
        say(self, to, aside)

    monkeypatch.setattr(comm.Comm, "say_aside", weighed)
    texts = [f"{number}: {'x' * 200}" for number in range(1_000)]
    a.tell(*texts)
    async with a.on(), b.on():
        await b.hears(A)
        await until(lambda: b.knows(A) == texts)
        assert (await b.sources())[A].trouble == ""
    assert max(letters) < 1.1 * MOST_BYTES
    assert len(letters) > 20


@on_loop
async def test_refresh_times_out_and_reports_unresponsive_peer(tmp_path: Path) -> None:
    port = free_port()
    a, b, c = (Node(tmp_path, each, port) for each in NODES)
    async with a.on(answers=False), b.on(), c.on():
        await c.hears(A, B)
        b.tell("all is well")
        sources = await c.sources()
        waited = re.fullmatch(r"no answer within (\S+) s", sources[A].trouble)
        assert waited is not None
        assert float(waited[1]) <= FRESH_WITHIN_S
        assert (sources[B].trouble, c.knows(B)) == ("", ["all is well"])


@on_loop
async def test_peer_of_first_release_is_not_queried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comm, "NEWEST", 1)
    port = free_port()
    a, b = Node(tmp_path, A, port), Node(tmp_path, B, port)
    async with a.on(), b.on():
        await until(lambda: "older version" in b.colleagues.why_silent(A))
        assert "older version" in (await b.sources())[A].trouble


@pytest.mark.usefixtures("patient")
@on_loop
async def test_refresh_measures_clock_offset_of_peer(tmp_path: Path) -> None:
    port = free_port()
    a, b = Node(tmp_path, A, port), Node(tmp_path, B, port)

    async def an_hour_ahead(asked: module._AskedEvents) -> module._News:
        news = await a.history._tell(asked)
        return msgspec.structs.replace(news, time=news.time + 3_600)

    async with a.on(), b.on():
        await b.hears(A)
        # The tolerance is large because a busy host may pause during the request.
        assert (await b.sources())[A].ahead_s == pytest.approx(0, abs=60)
        a.colleagues.register(module.EVENTS, an_hour_ahead)
        assert (await b.sources())[A].ahead_s == pytest.approx(3_600, abs=60)


@on_loop
async def test_malformed_request_is_rejected_and_replication_continues(tmp_path: Path) -> None:
    port = free_port()
    a, b = Node(tmp_path, A, port), Node(tmp_path, B, port)
    async with a.on(), b.on():
        await b.hears(A)
        for topic, body in (
            (module.EVENTS.topic, b"{"),
            (module.EVENTS.topic, b'{"after": 5}'),
            ("weather", b""),
        ):
            with pytest.raises(module.PeerUnavailableError, match="another version"):
                await b.colleagues._exchange(A, topic, body, 5.0)
        a.tell("still here")
        await until(lambda: b.knows(A) == ["still here"])
