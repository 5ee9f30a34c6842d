"""The relay in async mode: acknowledges writes and flushes at once, and streams them to the target in order.

Invariants:
- The target's disk always has a state that the source's disk could have after a power cut: a write that
  follows a flush starts only when everything before that flush is durable. The target enforces this barrier
  (see `protocol.INFO_REPLICA`), so a commit costs no round trip.
- The amount of data that is acknowledged but not yet durable on the target is bounded (`Backlog`). Writes
  wait at the bound, and earlier for a slow target (`Admission`). A flush never waits: the kernel does not
  count waiting flushes, so the agent could not see that the target is stuck.
- A read returns everything that was written before it.
- When the kernel disconnects, the backlog is still sent. The report says "drained" only after that.
"""

import asyncio
import os
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from recovery_kits.mirror.nbd import protocol
from recovery_kits.mirror.nbd.protocol import DISCONNECT, FLUSH, READ, REPLY, REQUEST, WRITE, NbdError
from recovery_kits.mirror.nbd.wire import Wire
from recovery_kits.mirror.relay.admission import Admission
from recovery_kits.mirror.relay.backlog import Backlog, LagLimit, LagReport, WriteRecord, clock_ms

_REPORT_INTERVAL_S = 0.25
_MAX_THROTTLE_S = 0.25  # admission control delays a write at most this long, while the target makes progress
_FAIR_SHARE = 16  # requests that are read from the kernel before the other tasks get a turn
_SEND_BYTES = 64 << 10  # small requests share one system call


@dataclass(frozen=True, slots=True)
class _Request:
    """A read or write request that the relay has received from the kernel."""

    command: int
    cookie: int
    offset: int
    length: int
    data: bytes = b""
    after_flush: bool = False


@dataclass(frozen=True, slots=True)
class _Pending:
    """A request that awaits the target's reply. Every server replies in order in async mode."""

    cookie: int
    is_write: bool = False  # The reply proves that the write is durable.
    read: _Request | None = None


class WriteBehind:
    """Relays one async connection: acknowledges writes at once and streams them to the target."""

    def __init__(
        self,
        kernel: Wire,
        target: Wire,
        bound: LagLimit,
        *,
        record: WriteRecord,
        report: Path,
    ) -> None:
        self._kernel, self._target = kernel, target
        self._backlog, self._admission = Backlog(bound, record), Admission(bound)
        self._report_path = report
        self._unsent, self._pending = deque[_Request](), deque[_Pending]()
        self._queued, self._confirmed = asyncio.Event(), asyncio.Event()
        self._replying = asyncio.Lock()  # replies to the kernel must not interleave
        self._cookie = 0

    async def run(self) -> str:
        """Relay requests until the kernel has disconnected and the backlog is empty.

        Return "" on success, or an error message if some acknowledged writes did not reach the target.
        """
        tasks = [
            asyncio.create_task(work)
            for work in (self._serve_kernel(), self._send(), self._receive(), self._report_lag())
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            errors = [task.exception() for task in done]
            if tasks[0] not in done or tasks[0].exception():
                raise next(error for error in errors if error is not None)
        except (NbdError, OSError) as error:
            return (
                f"asynchronous replication stopped before {self._backlog.bytes} bytes "
                f"of queued writes reached the target: {error}"
            )
        finally:
            for task in tasks:
                task.cancel()
        assert self._backlog.bytes == 0
        self._write_report(drained=True)
        return ""

    async def _serve_kernel(self) -> None:
        """Handle the kernel's requests until it disconnects, then wait until the backlog has drained."""
        with suppress(NbdError, OSError):
            await self._take_requests()
        while self._backlog.load.writes:
            await _wait_for_next(self._confirmed)

    async def _take_requests(self) -> None:
        flushed, count = False, 0
        while True:
            if (count := count + 1) % _FAIR_SHARE == 0:
                await asyncio.sleep(0)
            header = REQUEST.unpack(await self._kernel.read_exactly(REQUEST.size))
            magic, flags, command, cookie, offset, length = header
            if magic != protocol.REQUEST_MAGIC or command > FLUSH or length > protocol.MAX_REQUEST_BYTES:
                raise self._kernel.error(f"invalid request: {header}")
            if command == DISCONNECT:
                return
            if command == READ:
                self._enqueue(_Request(READ, cookie, offset, length))
                continue
            if command == WRITE:
                data = await self._kernel.read_exactly(length)
                await self._wait_for_room(length)
                self._backlog.accept(offset, length, clock_ms(), after_flush=flushed)
                self._enqueue(_Request(WRITE, cookie, offset, length, data, flushed))
            flushed = command == FLUSH or bool(flags & protocol.FUA)
            await self._reply(cookie)

    async def _wait_for_room(self, length: int) -> None:
        if not self._admission.admits(self._backlog.load):
            deadline = asyncio.get_running_loop().time() + _MAX_THROTTLE_S
            while (
                not self._admission.admits(self._backlog.load)
                and asyncio.get_running_loop().time() < deadline
            ):
                await _wait_for_next(self._confirmed)
        while not self._backlog.has_room(length, clock_ms()):
            await _wait_for_next(self._confirmed)

    def _enqueue(self, request: _Request) -> None:
        self._unsent.append(request)
        self._queued.set()

    async def _reply(self, cookie: int, data: bytes = b"") -> None:
        async with self._replying:
            await self._kernel.send(REPLY.pack(protocol.REPLY_MAGIC, 0, cookie) + data)

    async def _send(self) -> None:
        while True:
            while not self._unsent:
                await _wait_for_next(self._queued)
            message = self._encode(self._unsent.popleft())
            while self._unsent and len(message) < _SEND_BYTES:
                message += self._encode(self._unsent.popleft())
            await self._target.send(message)

    def _encode(self, request: _Request) -> bytes:
        if request.command == READ:
            return self._header(READ, request, read=request)
        barrier = self._header(FLUSH, None) if request.after_flush else b""
        return barrier + self._header(WRITE, request) + request.data

    def _header(self, command: int, request: _Request | None, *, read: _Request | None = None) -> bytes:
        """Encode the header of a request to the target, and register the request as awaiting a reply."""
        self._cookie += 1
        self._pending.append(_Pending(self._cookie, command == WRITE, read))
        extent = (0, 0) if request is None else (request.offset, request.length)
        flags = protocol.FUA if command == WRITE else 0
        return REQUEST.pack(protocol.REQUEST_MAGIC, flags, command, self._cookie, *extent)

    async def _receive(self) -> None:
        while True:
            magic, error, cookie = REPLY.unpack(await self._target.read_exactly(REPLY.size))
            if magic != protocol.REPLY_MAGIC or not self._pending or cookie != self._pending[0].cookie:
                raise self._target.error(
                    "the target's disk server sent an NBD reply that does "
                    "not match the oldest pending request"
                )
            if error:
                raise self._target.error(f"the target's disk failed: {os.strerror(error)}")
            pending = self._pending.popleft()
            if pending.is_write:
                now_ms = clock_ms()
                waited_ms = self._backlog.oldest_ms(now_ms)
                self._admission.record(self._backlog.confirm(), waited_ms, now_ms)
                self._confirmed.set()
            elif pending.read is not None:
                data = await self._target.read_exactly(pending.read.length)
                with suppress(NbdError, OSError):  # the backlog is drained even if the kernel has left
                    await self._reply(pending.read.cookie, data)

    async def _report_lag(self) -> None:
        while True:
            self._write_report()
            await asyncio.sleep(_REPORT_INTERVAL_S)

    def _write_report(self, *, drained: bool = False) -> None:
        now = clock_ms()
        LagReport(now, self._backlog.bytes, self._backlog.oldest_ms(now), drained).write(self._report_path)


async def _wait_for_next(event: asyncio.Event) -> None:
    """Clear the event and wait until it is set again."""
    event.clear()
    await event.wait()
