"""Tests of peer RPC over a lossy network: retransmission, duplicate suppression, timeouts and the reply
cache.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import cast

import pytest

from agent.comm import reply_parts, rpc
from agent.comm.channel import MAX_FRAME_BYTES
from agent.comm.comm import Comm
from agent.comm.rpc import (
    TEXT,
    Codec,
    Method,
    PeerRpc,
    PeerUnavailableError,
    UnreadableReplyError,
    compressed,
    json_of,
)
from agent.core.ids import NodeId
from agent.core.messages import RpcMessage, RpcRequest, RpcResponse
from tests.support.services import FakeClock, reraise
from tests.support.waiting import on_loop, until

A, B = NodeId("a"), NodeId("")
TEXT_METHOD = Method("word", TEXT, TEXT, 20.0)


class LossyComm:
    """A fake of the RPC part of one node's `Comm`. It drops each message for which `should_drop` returns
    true.
    """

    def __init__(self, me: NodeId) -> None:
        self._me, self.other, self.sent = me, self, 0
        self.on_rpc: Callable[[NodeId, RpcMessage], None] = lambda _sender, _message: None
        self.should_drop: Callable[[RpcMessage], bool] = lambda _message: False

    def rpc_unavailable_reason(self, _peer: NodeId) -> str:
        return ""

    def send_rpc(self, _peer: NodeId, message: RpcMessage) -> None:
        self.sent += 1
        if not self.should_drop(message):
            asyncio.get_running_loop().call_soon(self.other.on_rpc, self._me, message)


@asynccontextmanager
async def connected_pair() -> AsyncIterator[tuple[LossyComm, PeerRpc, LossyComm, PeerRpc]]:
    """Run `PeerRpc` on two connected nodes, and yield each node's fake `Comm` and `PeerRpc`."""
    wires = LossyComm(A), LossyComm(B)
    wires[0].other, wires[1].other = wires[1], wires[0]
    a, b = (PeerRpc(cast(Comm, wire), reraise) for wire in wires)
    tasks = [asyncio.create_task(each.run()) for each in (a, b)]
    await asyncio.sleep(0)
    try:
        yield wires[0], a, wires[1], b
    finally:
        for task in tasks:
            task.cancel()


def drop_first(kind: type[RpcMessage]) -> Callable[[RpcMessage], bool]:
    """Return a predicate that is true only for the first message of type `kind`."""
    lost = list[RpcMessage]()

    def loses(message: RpcMessage) -> bool:
        if isinstance(message, kind) and not lost:
            lost.append(message)
            return True
        return False

    return loses


@pytest.mark.parametrize("kind", [RpcRequest, RpcResponse])
@on_loop
async def test_lost_request_or_reply_is_retransmitted_and_handled_once(
    kind: type[RpcMessage], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rpc, "RETRANSMIT_S", 0.1)
    async with connected_pair() as (one, a, other, b):
        one.should_drop = other.should_drop = drop_first(kind)

        asked = list[str]()

        async def handle(body: str) -> str:
            asked.append(body)
            return body.upper()

        b.register(TEXT_METHOD, handle)
        assert await a.call(B, TEXT_METHOD, "x") == "X"
        assert asked == ["x"], "it is done once"


@on_loop
async def test_slow_handler_runs_once_despite_retransmissions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rpc, "RETRANSMIT_S", 0.1)
    async with connected_pair() as (one, a, _, b):
        begun = list[str]()

        async def handle(body: str) -> str:
            begun.append(body)
            await until(lambda: one.sent >= 2)
            return "done"

        b.register(TEXT_METHOD, handle)
        assert await a.call(B, TEXT_METHOD, "x") == "done"
        assert begun == ["x"]


@on_loop
async def test_call_to_unresponsive_peer_times_out() -> None:
    async with connected_pair() as (one, a, _, _):
        one.should_drop = lambda _message: True
        with pytest.raises(PeerUnavailableError, match=r"did not reply within 0\.1 s"):
            await a.call(B, TEXT_METHOD, "x", timeout_s=0.1)


@on_loop
async def test_unknown_method_error_mentions_both_startup_and_version_mismatch() -> None:
    async with connected_pair() as (_, a, _, _):
        with pytest.raises(PeerUnavailableError, match="it has just started, runs a different version"):
            await a.call(B, TEXT_METHOD, "x", timeout_s=5)


async def upper(text: str) -> str:
    return text.upper()


@on_loop
async def test_lost_reply_is_retained_while_many_other_calls_complete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rpc, "RETRANSMIT_S", 0.1)
    handled = list[str]()

    async def record(text: str) -> str:
        handled.append(text)
        return text

    async with connected_pair() as (_, a, wire, b):
        b.register(TEXT_METHOD, record)
        wire.should_drop = lambda reply: reply.body == b"commit"
        commit = asyncio.create_task(a.call(B, TEXT_METHOD, "commit"))
        await until(lambda: handled)
        for _ in range(100):
            await a.call(B, TEXT_METHOD, "status")
        wire.should_drop = lambda _reply: False
        assert await commit == "commit"
    assert handled.count("commit") == 1


def retained(cache: rpc._ReplyCache, count: int) -> list[int]:
    return [number for number in range(count) if cache.get(number) is not None]


@pytest.mark.parametrize(
    ("size", "expected"), [(1, rpc.MAX_RETAINED_REPLIES), (rpc.MAX_RETAINED_BYTES // 4, 4)]
)
def test_reply_cache_drops_oldest_replies_beyond_its_bounds(size: int, expected: int) -> None:
    cache, count, body = rpc._ReplyCache(), expected + 3, bytes(size)
    for number in range(count):
        cache.add(RpcResponse(number=number, body=body), deadline=float("inf"))
    assert retained(cache, count) == list(range(3, count))


def test_reply_cache_drops_expired_replies_except_the_newest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc, "time", FakeClock(lambda: 100.0))
    cache = rpc._ReplyCache()
    for number in range(20):
        cache.add(RpcResponse(number=number, body=b""), deadline=101.0 if number == 2 else 99.0)
    assert retained(cache, 20) == [2, *range(20 - rpc.MIN_RETAINED_REPLIES, 20)]


@pytest.mark.parametrize("codec", [json_of(int), compressed(json_of(int), 100)])
@on_loop
async def test_undecodable_reply_raises_unreadable_reply_error(codec: Codec[object]) -> None:
    async with connected_pair() as (_, a, _, b):
        b.register(TEXT_METHOD, upper)
        with pytest.raises(UnreadableReplyError):
            await a.call(B, replace(TEXT_METHOD, response=codec), "x")


@on_loop
async def test_call_all_separates_responses_from_failures() -> None:
    unreachable = NodeId("c")
    async with connected_pair() as (wire, a, _, b):
        wire.rpc_unavailable_reason = lambda peer: "the node is unreachable" if peer == unreachable else ""
        b.register(TEXT_METHOD, upper)
        replies, failures = await a.call_all([unreachable, B], TEXT_METHOD, "x")
    assert replies == {B: "X"}
    assert {peer: str(failure) for peer, failure in failures.items()} == {
        unreachable: "the node is unreachable"
    }


@on_loop
async def test_burst_of_calls_needs_no_retransmission_and_leaves_room_for_another_method() -> None:
    """A node checks up to 100 hierarchies at once, each with a call of its own."""
    other_method, release = replace(TEXT_METHOD, topic="other"), asyncio.Event()

    async def wait_for_release(text: str) -> str:
        await release.wait()
        return text

    async with connected_pair() as (wire, a, _, b):
        b.register(TEXT_METHOD, wait_for_release)
        b.register(other_method, upper)
        words = list(map(str, range(100)))
        burst = asyncio.gather(*(a.call(B, TEXT_METHOD, word) for word in words))
        await until(lambda: wire.sent)
        assert await a.call(B, other_method, "x") == "X"
        release.set()
        assert await burst == words
        assert wire.sent == len(words) + 1


@on_loop
async def test_queued_calls_are_not_sent_to_a_peer_that_has_become_unreachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rpc, "LIVENESS_POLL_S", 0.01)
    async with connected_pair() as (wire, a, _, _):
        wire.should_drop = lambda _message: True
        burst = asyncio.gather(*(a.call(B, TEXT_METHOD, "x") for _ in range(20)), return_exceptions=True)
        await until(lambda: wire.sent)
        wire.rpc_unavailable_reason = lambda _peer: "the node is unreachable"
        assert set(map(str, await burst)) == {"the node is unreachable"}
        assert wire.sent == rpc.MAX_CONCURRENT_CALLS


@pytest.mark.parametrize("is_bulky", [False, True])
@on_loop
async def test_reply_that_exceeds_one_message_arrives_in_parts(is_bulky: bool) -> None:
    body = random.Random(1).randbytes(3 * MAX_FRAME_BYTES + 1)
    method = Method("long", rpc.EMPTY, replace(rpc.BYTES, is_bulky=is_bulky), 20.0)
    async with connected_pair() as (_, caller, wire, server):
        wire.should_drop = lambda message: len(message.body or b"") > MAX_FRAME_BYTES
        server.register(method, lambda _: asyncio.sleep(0, body))
        assert await caller.call(B, method, None) == body
        assert not server._long_replies._bodies


@on_loop
async def test_long_reply_fails_if_the_peer_cannot_hold_all_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    method = Method("long", rpc.EMPTY, rpc.BYTES, 20.0)
    async with connected_pair() as (wire, caller, _, server):
        server.register(method, lambda _: asyncio.sleep(0, bytes(2 * MAX_FRAME_BYTES)))
        wire.should_drop = lambda _: bool(server._long_replies._bodies.clear())
        with pytest.raises(PeerUnavailableError, match="discarded a part"):
            await caller.call(B, method, None)
        monkeypatch.setattr(reply_parts, "MAX_HELD_BYTES", MAX_FRAME_BYTES)
        with pytest.raises(PeerUnavailableError, match="could not handle"):
            await caller.call(B, method, None)
