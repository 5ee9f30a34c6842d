"""Runs blocking calls, such as disk I/O, in worker threads with a timeout.

Invariants:
- The event loop never waits for a call, and the caller gets a result or an error within the timeout.
- The number of calls that hang at a time is bounded, and none keeps the process from exiting.
"""

import asyncio
import errno
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from agent.system.threads import SPARE_THREADS


async def shielded[T](future: asyncio.Future[T]) -> T:
    """Await a future that continues if the caller is cancelled, and whose error is then discarded.

    `asyncio.shield` would log such an error with a traceback, even if it is expected.
    """
    if not future.done():
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait((future,))
    return future.result()


class DiskRunner:
    """Runs blocking disk operations in worker threads, one at a time and in FIFO order, each with a
    timeout.
    """

    def __init__(self, timeout_s: float, thread_setup: Callable[[], None] | None = None) -> None:
        """Create the runner. `thread_setup` runs in each worker thread first, for example to raise its
        priority.
        """
        self._lock = asyncio.Lock()
        self._runner = BlockingRunner(
            "the disk", timeout_s=timeout_s, max_pending=1, thread_setup=thread_setup
        )

    @property
    def pending_count(self) -> int:
        """Return the number of unfinished disk operations, which is 0 or 1."""
        return self._runner.pending_count

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in a thread after all earlier operations, and return its result or raise its exception.

        Raise TimeoutError (an OSError with a strerror) when the timeout expires, or immediately if an earlier
        operation is still hung. An operation that timed out may still complete when the disk recovers. If the
        caller is cancelled, the operation keeps its turn until it completes or times out, so the next
        operation, such as a close, waits for it.
        """
        await self._lock.acquire()
        access = asyncio.ensure_future(self._runner.run(work))
        access.add_done_callback(lambda _: self._lock.release())
        return await shielded(access)


class BlockingRunner:
    """Runs blocking calls to one device or service in worker threads, with a timeout and a concurrency limit.

    `name`, such as "the disk", identifies the device or service in error messages.
    """

    def __init__(
        self,
        name: str,
        *,
        timeout_s: float,
        max_pending: int = 4,
        thread_setup: Callable[[], None] | None = None,
    ) -> None:
        self._thread_setup = thread_setup
        self._name, self._timeout_s, self._max_pending = name, timeout_s, max_pending
        self._pending: set[Future[Any]] = set()

    @property
    def pending_count(self) -> int:
        """Return the number of unfinished calls, including those that timed out or were cancelled."""
        self._pending = {future for future in self._pending if not future.done()}
        return len(self._pending)

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in a thread, and return its result or raise its exception.

        Raise TimeoutError (an OSError with a strerror) when the timeout expires, or immediately if
        `max_pending` calls are unfinished. A call that timed out may still complete later.
        """
        if self.pending_count >= self._max_pending:
            raise TimeoutError(errno.ETIMEDOUT, f"{self._name} has not responded to earlier requests yet")
        future = self._start_thread(work)
        self._pending.add(future)
        timeout = asyncio.timeout(self._timeout_s)
        try:
            async with timeout:
                return await asyncio.wrap_future(future)
        except TimeoutError as error:
            if not timeout.expired():
                raise
            reason = f"{self._name} did not respond within {self._timeout_s:g} s"
            raise TimeoutError(errno.ETIMEDOUT, reason) from error

    def _start_thread[T](self, work: Callable[[], T]) -> Future[T]:
        """Start `work` in a daemon thread, which, unlike a thread pool's thread, does not delay process
        exit.
        """
        return SPARE_THREADS.run(self._name, work, self._thread_setup)


class QueueingRunner(BlockingRunner):
    """A `BlockingRunner` for many independent callers, which wait for a free thread instead of failing.

    A call is rejected only because of earlier calls that have timed out, and never because the host is busy.
    """

    def __init__(self, name: str, *, timeout_s: float, max_pending: int = 4) -> None:
        super().__init__(name, timeout_s=timeout_s, max_pending=max_pending)
        self._turns = asyncio.Semaphore(max_pending)

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in a thread once one is free. The call of a cancelled caller keeps its turn."""
        await self._turns.acquire()
        call = asyncio.ensure_future(super().run(work))
        call.add_done_callback(lambda _: self._turns.release())
        return await shielded(call)
