"""The queue of outgoing messages for one peer, and their delivery.

Delivery is stop-and-wait: the peer acknowledges each transmission before the next starts. Consecutive vote
messages share one transmission, with the deadline of the last. A message that is not acknowledged over TCP is
sent again as datagrams, and so are later messages until TCP is known to work again. For a peer that accepts
no datagrams, the second attempt uses TCP on the next-best comm path. The peer detects a duplicate by its ID.
Both attempts end within `dead_after` of the time at which the message was queued.

State reports are not queued, because only the latest one matters. They take turns with the core's messages,
so that neither starves the other. RPC messages are sent last.

Invariants:
- The queues are bounded, and every operation has a timeout.
- There is at most one connection to the peer, and it is closed when it has been idle for `IDLE_TIMEOUT_S`.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from agent.comm.channel import MAX_FRAME_BYTES, Channel
from agent.comm.codec import TcpMessage, encode_message
from agent.comm.stats import CommFailure, Tally
from agent.comm.wire import TAG_BYTES, DropReason, InvalidFrameError
from agent.core.ids import Instant, PathId, later
from agent.core.messages import Message, Report, RpcMessage, VoteReply, VoteRequest

MAX_QUEUED = 64  # Per peer, and separately for core messages and RPC messages.
IDLE_TIMEOUT_S = (
    10.0  # Shorter than the server's idle timeout in `agent.comm.inbox`, so the client closes first.
)
ACK_BYTES = 8
_VOTES = (VoteRequest, VoteReply)
_Unacknowledged = deque[tuple[int, bytes]]  # The ID and the encoding of each message.


class Fallback(NamedTuple):
    """The datagram transport to one peer, which replaces TCP when that fails."""

    send: Callable[[bytes], Awaitable[bool]]
    on_tcp_failure: Callable[[], None]


class PeerOutbox:
    """Queues the messages for one peer and delivers them."""

    def __init__(
        self,
        dial: Callable[[PathId], Awaitable[Channel]],
        routes: Callable[[], list[PathId]],  # Returns the comm paths that are up, best first.
        clock_ms: Callable[[], Instant],
        *,
        timeout_ms: int,
        tally: Tally,
        fallback: Fallback | None = None,
    ) -> None:
        self._fallback = fallback
        self.has_tcp_failed = False  # Whether TCP has not been seen to work since its last failure.
        self._dial, self._routes, self._clock_ms = dial, routes, clock_ms
        self._timeout_ms, self._tally = timeout_ms, tally
        self._messages: deque[tuple[Message, Instant]] = deque()
        self._rpc_messages: deque[tuple[RpcMessage, Instant]] = deque()
        self._report: Report | None = None
        self._has_work = asyncio.Event()
        self._channel: tuple[PathId, Channel] | None = None
        self._message_id = 0

    def put(self, message: Message) -> None:
        """Queue a message from the core. If the queue is full, the message is dropped and counted."""
        if not (isinstance(message, _VOTES) and any(message == queued for queued, _ in self._messages)):
            self._put(self._messages, message)

    def put_rpc(self, message: RpcMessage) -> None:
        """Queue an RPC message, which is sent only when no report or core message is waiting.

        If the queue is full, the message is dropped and counted.
        """
        self._put(self._rpc_messages, message)

    def put_report(self, report: Report) -> None:
        """Queue a state report, replacing any report that has not been sent yet."""
        self._report = report
        self._has_work.set()

    async def run(self) -> None:
        """Deliver queued messages until cancelled."""
        try:
            while True:
                await self._wait()
                report, self._report = self._report, None
                if report is not None:
                    await self._deliver([report], self._deadline())
                if self._messages:
                    await self._deliver(*self._take_messages())
                elif report is not None:
                    continue
                elif self._rpc_messages:
                    request, deadline = self._rpc_messages.popleft()
                    await self._deliver([request], deadline)
                else:
                    self._has_work.clear()
        finally:
            self.close_connection()

    def _take_messages(self) -> tuple[list[Message], Instant]:
        """Remove the core messages of the next transmission from the queue, and return their deadline too."""
        first, deadline = self._messages.popleft()
        messages = [first]
        while isinstance(first, _VOTES) and self._messages and isinstance(self._messages[0][0], _VOTES):
            message, deadline = self._messages.popleft()
            messages.append(message)
        return messages, deadline

    def _put[T](self, queue: deque[tuple[T, Instant]], content: T) -> None:
        if len(queue) >= MAX_QUEUED:
            self._tally.drop(CommFailure.QUEUE_FULL)
            return
        queue.append((content, self._deadline()))
        self._has_work.set()

    async def _wait(self) -> None:
        if self._channel is None:
            await self._has_work.wait()
            return
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                await self._has_work.wait()
        except TimeoutError:
            self.close_connection()

    async def _deliver(self, contents: Sequence[TcpMessage], deadline: Instant) -> None:
        pending = _Unacknowledged()
        for content in contents:
            self._message_id += 1
            encoded = encode_message(self._message_id, content)
            if len(encoded) > MAX_FRAME_BYTES - TAG_BYTES:
                self._tally.drop(CommFailure.TOO_LONG)
            else:
                pending.append((self._message_id, encoded))
        if pending and (routes := self._routes()):
            if self._fallback is not None:
                await self._send_with_fallback(self._fallback, routes[0], pending, deadline)
            else:
                await self._send_over_tcp(routes[0], pending, deadline)
        for _ in pending:
            self._tally.drop(CommFailure.UNDELIVERED if self._routes() else CommFailure.NO_PATH)

    async def _send_with_fallback(
        self, fallback: Fallback, path: PathId, pending: _Unacknowledged, deadline: Instant
    ) -> None:
        """Try TCP unless it has failed, and then datagrams. Remove each acknowledged message."""
        # TCP gets only a quarter of the time, because a campaign lasts half of `dead_after`.
        if not self.has_tcp_failed:
            await self._transmit(path, pending, self._seconds_until(deadline) / 4)
        if not pending or (timeout_s := self._seconds_until(deadline)) <= 0:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while pending and await fallback.send(pending[0][1]):
                    pending.popleft()
        if pending:
            self.has_tcp_failed = False  # Datagrams are no better, so the next message tries both again.

    async def _send_over_tcp(self, path: PathId, pending: _Unacknowledged, deadline: Instant) -> None:
        """Try `path` and then the next-best comm path. Remove each acknowledged message."""
        await self._transmit(path, pending, self._seconds_until(deadline) / 2)
        if pending and (routes := sorted(self._routes(), key=lambda route: route == path)):
            await self._transmit(routes[0], pending, self._seconds_until(deadline))

    def _seconds_until(self, deadline: Instant) -> float:
        return (deadline - self._clock_ms()) / 1_000

    async def _transmit(self, path: PathId, pending: _Unacknowledged, timeout_s: float) -> None:
        """Send messages on `path`, and remove those that the peer acknowledges in time.

        Close the connection on failure.
        """
        if timeout_s <= 0:
            return
        try:
            async with asyncio.timeout(timeout_s):
                channel = await self._channel_on(path)
                for _, encoded in pending:
                    await channel.send(encoded)
                while pending:
                    if await channel.receive() != pending[0][0].to_bytes(ACK_BYTES, "big"):
                        raise InvalidFrameError(DropReason.BODY)
                    pending.popleft()
        except (OSError, EOFError, InvalidFrameError) as error:  # OSError includes TimeoutError.
            if isinstance(error, InvalidFrameError):
                self._tally.drop(error.reason)
            self.close_connection()
            self.has_tcp_failed = True
            if self._fallback is not None:
                self._fallback.on_tcp_failure()

    async def _channel_on(self, path: PathId) -> Channel:
        if self._channel is not None:
            connected_path, channel = self._channel
            if connected_path == path and not channel.is_closed():
                return channel
            self.close_connection()
        channel = await self._dial(path)
        self._channel = path, channel
        return channel

    def close_connection(self) -> None:
        """Close the connection to the peer. An unacknowledged message is retried if it has an attempt
        left.
        """
        if self._channel is not None:
            self._channel[1].close()
            self._channel = None

    def _deadline(self) -> Instant:
        return later(self._clock_ms(), self._timeout_ms)
