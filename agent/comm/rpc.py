"""Typed request/response RPC between agents, outside the core.

Status queries, configuration changes, joint restarts and pool coordination use it.

Invariants:
- Every call ends within the timeout of its method.
- A request is retransmitted until it is answered or times out.
- A handler runs once per call. Its reply is retained for retransmission until the caller's deadline, within
  a size bound per peer.
- At most `MAX_CONCURRENT_REQUESTS` requests of one peer are handled at a time. The others are dropped, so a
  caller queues its calls of one method instead of waiting for their retransmissions.
- A reply that exceeds one message arrives in parts, within the same timeout.
- An undecodable request or a failing handler affects only that request.
"""

import asyncio
import secrets
import time
import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from agent.comm.comm import Comm
from agent.comm.reply_parts import PART_BYTES, LongReplies, parse_reference
from agent.core.ids import NodeId
from agent.core.messages import RpcMessage, RpcRequest, RpcResponse
from agent.decoding import decode_json

LIVENESS_POLL_S = 1.0  # How often a caller checks that the peer is still reachable.
MAX_CONCURRENT_REQUESTS = 8
MAX_CONCURRENT_CALLS = MAX_CONCURRENT_REQUESTS - 1  # For each peer and method. It leaves room for another.
MIN_TRANSMISSIONS = 3  # The transmissions of a request are spread over its timeout.
RETRANSMIT_S = 4.0  # The longest interval between two transmissions of a request.
MIN_RETAINED_REPLIES = 8  # Retained even after their deadline, because a retransmission may be delayed.
MAX_RETAINED_REPLIES = 1_024
MAX_RETAINED_BYTES = 8 << 20
MAX_INLINE_BYTES = 64 << 10  # A longer bulky reply is decoded in a worker thread.

DECODE_ERRORS = (msgspec.MsgspecError, ValueError, zlib.error)


class PeerUnavailableError(Exception):
    """An RPC call to a peer produced no usable reply. The message gives the reason."""


class UnreadableReplyError(PeerUnavailableError):
    """The peer handled the request, but its reply cannot be decoded."""

    def __init__(self, cause: Exception) -> None:
        super().__init__(f"cannot decode the node's reply: {cause}")


@dataclass(frozen=True)
class Codec[T]:
    """The wire format of a request or a response. `decode` raises one of `DECODE_ERRORS`."""

    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]
    is_bulky: bool = False  # A response may be so long that it is encoded in a worker thread.


EMPTY = Codec[None](lambda _none: b"", lambda _body: None)
BYTES = Codec[bytes](bytes, bytes)
TEXT = Codec[str](str.encode, bytes.decode)


def json_of[T](type_: type[T]) -> Codec[T]:
    """Return the JSON codec of a type."""
    return Codec(msgspec.json.encode, lambda body: decode_json(body, type=type_))


def compressed[T](codec: Codec[T], max_bytes: int, *, is_bulky: bool = False) -> Codec[T]:
    """Add zlib compression to `codec`. Decoding expands at most `max_bytes`."""
    return Codec(
        lambda value: zlib.compress(codec.encode(value), level=1),
        lambda body: codec.decode(zlib.decompressobj().decompress(body, max_bytes)),
        is_bulky,
    )


@dataclass(frozen=True)
class Method[Request, Response]:
    """A remote procedure. Its topic and both formats are part of the protocol between releases."""

    topic: str
    request: Codec[Request]
    response: Codec[Response]
    timeout_s: float  # No caller waits longer, so the receiver retains its reply for this long.


# The request is the key of a long reply, and an offset.
REPLY_PART = Method("reply-part", json_of(tuple[str, int]), BYTES, 10.0)


class _Handler(NamedTuple):
    """The handler of a registered RPC method, which takes an encoded request and returns an encoded reply."""

    handle: Callable[[bytes], Awaitable[bytes | None]]  # Returns None if it has no reply.
    timeout_s: float


class _ReplyCache:
    """Duplicate suppression for one peer's RPC requests: the requests in progress and the recent replies."""

    def __init__(self) -> None:
        self.in_progress = set[int]()
        self._replies: dict[
            int, tuple[RpcResponse, float]
        ] = {}  # Each with the caller's deadline, oldest first.
        self._bytes = 0

    def get(self, number: int) -> RpcResponse | None:
        """Return the retained reply to the request with this number, or None."""
        return self._replies[number][0] if number in self._replies else None

    def add(self, reply: RpcResponse, deadline: float) -> None:
        """Retain a reply. Drop expired replies first, and then the oldest ones while a bound is exceeded."""
        self.in_progress.discard(reply.number)
        self._replies[reply.number] = reply, deadline
        self._bytes += len(reply.body or b"")
        now = time.monotonic()
        for number, (_, until) in list(self._replies.items())[:-MIN_RETAINED_REPLIES]:
            if until < now:
                self._drop(number)
        while len(self._replies) > MAX_RETAINED_REPLIES or self._bytes > MAX_RETAINED_BYTES:
            self._drop(next(iter(self._replies)))

    def _drop(self, number: int) -> None:
        reply, _ = self._replies.pop(number)
        self._bytes -= len(reply.body or b"")


class PeerRpc:
    """The RPC endpoint of one agent, as a client and as a server."""

    def __init__(self, comm: Comm, report_failure: Callable[[str, Exception], object]) -> None:
        """Create the endpoint. `report_failure` receives the name and exception of a handler that fails."""
        self._comm, self._report_failure = comm, report_failure
        self._handlers: dict[str, _Handler] = {}
        self._pending_calls: dict[int, tuple[NodeId, asyncio.Future[bytes | None]]] = {}
        # Random, so that a reply to the agent's previous run matches no call.
        self._number = secrets.randbits(32)
        self._caches = defaultdict[NodeId, _ReplyCache](_ReplyCache)
        self._slots = defaultdict[tuple[NodeId, str], asyncio.Semaphore](
            lambda: asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        )
        self._tasks: asyncio.TaskGroup | None = None
        self._long_replies = LongReplies()
        self.register(REPLY_PART, self._long_replies.read_part)

    def register[Request, Response](
        self, method: Method[Request, Response], handler: Callable[[Request], Awaitable[Response]]
    ) -> None:
        """Register `handler` to serve the peers' calls of `method`."""

        async def handle(body: bytes) -> bytes | None:
            try:
                request = method.request.decode(body)
            except DECODE_ERRORS:
                return None
            response = await handler(request)
            if method.response.is_bulky:
                reply = await asyncio.to_thread(method.response.encode, response)
            else:
                reply = method.response.encode(response)
            return self._long_replies.shorten(reply, method.timeout_s)

        self._handlers[method.topic] = _Handler(handle, method.timeout_s)

    async def run(self) -> None:
        """Serve requests until cancelled."""
        self._comm.on_rpc = self._receive
        async with asyncio.TaskGroup() as group:
            self._tasks = group
            await asyncio.Event().wait()

    def unavailable_reason(self, peer: NodeId) -> str:
        """Return the reason why `peer` cannot be called, or an empty string if no reason is known."""
        return self._comm.rpc_unavailable_reason(peer)

    async def call[Request, Response](
        self,
        peer: NodeId,
        method: Method[Request, Response],
        request: Request,
        *,
        timeout_s: float | None = None,
    ) -> Response:
        """Call `method` on `peer` and return the response, or raise `PeerUnavailableError`.

        `timeout_s` can only shorten the method's timeout.
        """
        timeout_s = method.timeout_s if timeout_s is None else min(timeout_s, method.timeout_s)
        deadline_s = time.monotonic() + timeout_s
        reply = await self._exchange(peer, method.topic, method.request.encode(request), timeout_s)
        try:
            if reference := parse_reference(reply):
                reply = await self._fetch_parts(peer, *reference, deadline_s=deadline_s)
            if method.response.is_bulky and len(reply) > MAX_INLINE_BYTES:
                return await asyncio.to_thread(method.response.decode, reply)
            return method.response.decode(reply)
        except DECODE_ERRORS as error:
            raise UnreadableReplyError(error) from None

    async def _fetch_parts(self, peer: NodeId, key: str, size: int, *, deadline_s: float) -> bytes:
        parts = [
            await self._exchange(
                peer,
                REPLY_PART.topic,
                REPLY_PART.request.encode((key, offset)),
                deadline_s - time.monotonic(),
            )
            for offset in range(0, size, PART_BYTES)
        ]
        if sum(map(len, parts)) != size:
            raise PeerUnavailableError("the node has discarded a part of its reply")
        return b"".join(parts)

    async def call_all[Request, Response](
        self,
        peers: Iterable[NodeId],
        method: Method[Request, Response],
        request: Request,
        *,
        timeout_s: float | None = None,
    ) -> tuple[dict[NodeId, Response], dict[NodeId, PeerUnavailableError]]:
        """Call `method` on all `peers` concurrently. Return the responses and the failures, in that order."""

        async def call_one(peer: NodeId) -> tuple[NodeId, Response | PeerUnavailableError]:
            try:
                return peer, await self.call(peer, method, request, timeout_s=timeout_s)
            except PeerUnavailableError as failure:
                return peer, failure

        outcomes = await asyncio.gather(*map(call_one, peers))
        return (
            {peer: outcome for peer, outcome in outcomes if not isinstance(outcome, PeerUnavailableError)},
            {peer: outcome for peer, outcome in outcomes if isinstance(outcome, PeerUnavailableError)},
        )

    async def _exchange(self, peer: NodeId, topic: str, body: bytes, timeout_s: float) -> bytes:
        self._number += 1
        number, reply = self._number, asyncio.Future[bytes | None]()
        self._pending_calls[number] = peer, reply
        try:
            async with asyncio.timeout(timeout_s), self._slots[peer, topic]:
                if reason := self.unavailable_reason(peer):
                    raise PeerUnavailableError(reason)
                while not reply.done():
                    self._comm.send_rpc(peer, RpcRequest(number=number, topic=topic, body=body))
                    await self._wait(peer, reply, min(timeout_s / MIN_TRANSMISSIONS, RETRANSMIT_S))
                reply_body = reply.result()
        except TimeoutError:
            raise PeerUnavailableError(f"the node did not reply within {timeout_s:g} s") from None
        finally:
            del self._pending_calls[number]
        if reply_body is None:
            raise PeerUnavailableError(
                "the node's agent could not handle the request: it has just started, runs a different "
                "version, or hit an error. Run `kage events` on that node for details"
            )
        return reply_body

    async def _wait(self, peer: NodeId, reply: asyncio.Future[bytes | None], timeout_s: float) -> None:
        """Wait up to `timeout_s` for the reply. Raise `PeerUnavailableError` if the peer becomes
        unreachable.
        """
        until = time.monotonic() + timeout_s
        while not reply.done() and (remaining_s := until - time.monotonic()) > 0:
            await asyncio.wait((reply,), timeout=min(LIVENESS_POLL_S, remaining_s))
            if not reply.done() and (reason := self.unavailable_reason(peer)):
                raise PeerUnavailableError(reason)

    def _receive(self, sender: NodeId, message: RpcMessage) -> None:
        if isinstance(message, RpcRequest):
            self._accept(sender, message)
            return
        peer, reply = self._pending_calls.get(message.number, (None, None))
        if reply is not None and peer == sender and not reply.done():
            reply.set_result(message.body)

    def _accept(self, sender: NodeId, request: RpcRequest) -> None:
        cache = self._caches[sender]
        if (reply := cache.get(request.number)) is not None:  # The caller did not receive the first reply.
            self._comm.send_rpc(sender, reply)
        elif (
            self._tasks is not None
            and request.number not in cache.in_progress
            and len(cache.in_progress) < MAX_CONCURRENT_REQUESTS
        ):
            cache.in_progress.add(request.number)
            self._tasks.create_task(self._serve(sender, request), name=f"rpc {sender} {request.topic}")

    async def _serve(self, sender: NodeId, request: RpcRequest) -> None:
        body, deadline = None, time.monotonic()
        if (handler := self._handlers.get(request.topic)) is not None:
            deadline += handler.timeout_s  # The caller's own deadline is earlier than this one.
            try:
                body = await handler.handle(request.body)
            except Exception as error:  # noqa: BLE001 (a bug in one handler must fail only this request)
                self._report_failure(f"rpc {request.topic}", error)
        reply = RpcResponse(number=request.number, body=body)
        self._caches[sender].add(reply, deadline)
        self._comm.send_rpc(sender, reply)
