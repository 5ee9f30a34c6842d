"""The queue of outgoing messages for one peer, and their delivery.

Delivery is stop-and-wait: the peer acknowledges each message before the next is sent. A message that is not
acknowledged over TCP is sent again as datagrams, and so are later messages until TCP is known to work again.
For a peer that accepts no datagrams, the second attempt uses TCP on the next-best comm path. The peer detects
a duplicate by its ID. Both attempts end within `dead_after` of the time at which the message was queued.

State reports are sent first and are not queued, because only the latest one matters. RPC messages are sent
last.

Invariants:
- The queues are bounded, and every operation has a timeout.
- There is at most one connection to the peer, and it is closed when it has been idle for `IDLE_TIMEOUT_S`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple, TypeVar

from agent.comm.channel import MAX_FRAME_BYTES, Channel
from agent.comm.codec import TcpMessage, encode_message
from agent.comm.stats import CommFailure, Tally
from agent.comm.wire import TAG_BYTES, DropReason, InvalidFrameError
from agent.core.ids import Instant, PathId, later
from agent.core.messages import Message, Report, RpcMessage

MAX_QUEUED = 64  # Per peer, and separately for core messages and RPC messages.
IDLE_TIMEOUT_S = (
    10.0  # Shorter than the server's idle timeout in `agent.comm.inbox`, so the client closes first.
)
ACK_BYTES = 8
_T = TypeVar("_T")


class Fallback(NamedTuple):
    """The datagram transport to one peer, which replaces TCP when that fails."""

    is_supported: Callable[[], bool]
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
                if self._report is not None:
                    report, self._report = self._report, None
                    await self._deliver(report, self._deadline())
                elif self._messages:
                    await self._deliver(*self._messages.popleft())
                elif self._rpc_messages:
                    await self._deliver(*self._rpc_messages.popleft())
                else:
                    self._has_work.clear()
        finally:
            self.close_connection()

    def _put(self, queue: deque[tuple[_T, Instant]], content: _T) -> None:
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

    async def _deliver(self, content: TcpMessage, deadline: Instant) -> None:
        self._message_id += 1
        encoded = encode_message(self._message_id, content)
        if len(encoded) > MAX_FRAME_BYTES - TAG_BYTES:
            self._tally.drop(CommFailure.TOO_LONG)
            return
        if not (routes := self._routes()):
            self._tally.drop(CommFailure.NO_PATH)
            return
        if self._fallback is not None and self._fallback.is_supported():
            is_delivered = await self._send_with_fallback(self._fallback, routes[0], encoded, deadline)
        else:
            is_delivered = await self._send_over_tcp(routes[0], encoded, deadline)
        if not is_delivered:
            self._tally.drop(CommFailure.UNDELIVERED if self._routes() else CommFailure.NO_PATH)

    async def _send_with_fallback(
        self, fallback: Fallback, path: PathId, encoded: bytes, deadline: Instant
    ) -> bool:
        """Try TCP unless it has failed, and then datagrams. Return whether the peer acknowledged."""
        # TCP gets only a quarter of the time, because a campaign lasts half of `dead_after`.
        if not self.has_tcp_failed and await self._transmit(path, encoded, self._seconds_until(deadline) / 4):
            return True
        if (timeout_s := self._seconds_until(deadline)) <= 0:
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                if await fallback.send(encoded):
                    return True
        self.has_tcp_failed = False  # Datagrams are no better, so the next message tries both again.
        return False

    async def _send_over_tcp(self, path: PathId, encoded: bytes, deadline: Instant) -> bool:
        """Try `path` and then the next-best comm path. Return whether the peer acknowledged."""
        if await self._transmit(path, encoded, self._seconds_until(deadline) / 2):
            return True
        routes = sorted(self._routes(), key=lambda route: route == path)
        return bool(routes) and await self._transmit(routes[0], encoded, self._seconds_until(deadline))

    def _seconds_until(self, deadline: Instant) -> float:
        return (deadline - self._clock_ms()) / 1_000

    async def _transmit(self, path: PathId, encoded: bytes, timeout_s: float) -> bool:
        """Send a message on `path`, and return whether the peer acknowledged it in time.

        Close the connection on failure.
        """
        if timeout_s <= 0:
            return False
        try:
            async with asyncio.timeout(timeout_s):
                channel = await self._channel_on(path)
                await channel.send(encoded)
                if await channel.receive() != self._message_id.to_bytes(ACK_BYTES, "big"):
                    raise InvalidFrameError(DropReason.BODY)
        except (OSError, EOFError, InvalidFrameError) as error:  # OSError includes TimeoutError.
            if isinstance(error, InvalidFrameError):
                self._tally.drop(error.reason)
            self.close_connection()
            self.has_tcp_failed = True
            if self._fallback is not None:
                self._fallback.on_tcp_failure()
            return False
        return True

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
