"""Worker threads that the event loop can use without waiting for them to start.

`Thread.start()` waits until the new thread has been scheduled, which takes seconds on an overloaded host. In
the agent, a permanent starter thread therefore creates the other threads. Other programs start them directly.

Invariants:
- The starter only starts threads, so it never waits for a disk.
- A new thread inherits the starter's real-time priority, and sets its own priority before it does any work.
"""

import errno
import logging
import queue
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, InvalidStateError, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from agent.system.processes.realtime import set_worker_priority, share_thread_priority

MAX_SPARE_THREADS = 2  # For each priority.


class ThreadStartError(OSError):
    """The host has run out of threads."""

    def __init__(self, name: str, cause: RuntimeError) -> None:
        super().__init__(errno.EAGAIN, f"cannot start a thread for {name}: {cause}")


class ThreadStarter:
    """The thread that starts all others, in the order of the requests."""

    def __init__(self) -> None:
        # The callers limit their unfinished calls, and thereby the length of this queue.
        self._requests = queue.SimpleQueue[Callable[[], None] | None]()
        self.is_running = False

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the starter for the duration of the block. Enter it after `enable_realtime`."""
        thread = threading.Thread(target=self._serve, name="starter", daemon=True)
        thread.start()
        self.is_running = True
        try:
            yield
        finally:
            self.is_running = False
            self._requests.put(None)
            thread.join()
            SPARE_THREADS.release()

    def call(self, request: Callable[[], None]) -> None:
        """Queue `request`, which must not raise, or execute it directly if the starter is not running."""
        if self.is_running:
            self._requests.put(request)
        else:
            request()

    def _serve(self) -> None:
        share_thread_priority()
        while (request := self._requests.get()) is not None:
            request()
            del request  # The request may refer to a large result.


STARTER = ThreadStarter()


def start_thread[T](
    name: str, work: Callable[[], T], set_priority: Callable[[], None] | None = None
) -> Future[T]:
    """Run `work` in a new daemon thread, and return the future of its result, which cannot be cancelled.

    `set_priority` replaces `set_worker_priority`. The future may fail with `ThreadStartError`.
    """
    future = Future[T]()
    future.set_running_or_notify_cancel()

    def run() -> T:
        (set_priority or set_worker_priority)()
        return work()

    def start() -> None:
        try:
            threading.Thread(target=_resolve, args=(future, run), name=name, daemon=True).start()
        except RuntimeError as error:
            future.set_exception(ThreadStartError(name, error))

    STARTER.call(start)
    return future


class SpareThreads:
    """The agent's threads that wait for further calls, because a start costs more than most of those calls.

    A call never waits for another one, which may hang. Without an idle thread, it gets a new one.
    """

    def __init__(self) -> None:
        # The inboxes of the idle threads, by the function that has set their priority.
        self._idle = defaultdict[object, list[queue.SimpleQueue[Callable[[], None] | None]]](list)

    def run[T](self, name: str, work: Callable[[], T], set_priority: Callable[[], None] | None) -> Future[T]:
        """Do the same as `start_thread`, but in an idle thread if there is one."""
        if not STARTER.is_running:  # A new thread inherits the caller's namespaces, which may have changed.
            return start_thread(name, work, set_priority)
        future = Future[T]()
        future.set_running_or_notify_cancel()

        def call() -> None:
            threading.current_thread().name = name
            _resolve(future, work)

        idle = self._idle[set_priority]
        try:
            idle.pop().put(call)
        except IndexError:
            inbox = queue.SimpleQueue[Callable[[], None] | None]()
            inbox.put(call)
            thread = start_thread(name, partial(_serve, inbox, idle), set_priority)
            thread.add_done_callback(partial(_pass_on_failure, weakref.ref(future)))
        return future

    def release(self) -> None:
        """Let the idle threads exit."""
        for idle in self._idle.values():
            while idle:
                idle.pop().put(None)


SPARE_THREADS = SpareThreads()


def _serve(inbox: queue.SimpleQueue[Callable[[], None] | None], idle: list[Any]) -> None:
    while (call := inbox.get()) is not None:
        call()
        del call  # The call may refer to a large result.
        if len(idle) >= MAX_SPARE_THREADS or not STARTER.is_running:
            return
        idle.append(inbox)


def _pass_on_failure(first_call: weakref.ref[Future[Any]], thread: Future[None]) -> None:
    """Fail a thread's first call if the thread could not start. A strong reference would keep its result."""
    if (error := thread.exception()) is not None and (future := first_call()) is not None:
        future.set_exception(error)


def start_background_thread(name: str, work: Callable[[], None]) -> Future[None]:
    """Start a thread whose result no caller reads, and log its failure."""

    def log_failure(future: Future[None]) -> None:
        if (error := future.exception()) is not None:
            logging.getLogger(__name__).error("The thread %r has failed.", name, exc_info=error)

    future = start_thread(name, work)
    future.add_done_callback(log_failure)
    return future


class ThreadPool(ThreadPoolExecutor):
    """A thread pool whose `submit` does not wait for a new thread. Its threads last as long as the pool.

    A future may fail with `ThreadStartError`, in which case its call is never executed.
    """

    def __init__(self, size: int | None, name: str, set_priority: Callable[[], None] | None = None) -> None:
        super().__init__(size, name, set_priority or set_worker_priority)
        self._name = name
        self._size = size
        self._is_complete = False  # Whether the pool will need no further thread.
        self._with_starter = set[Future[Any]]()

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call, and return the future of its result."""
        work = partial(fn, *args, **kwargs)
        if self._is_complete and not self._with_starter:
            return super().submit(work)
        future = Future[T]()
        self._with_starter.add(future)
        STARTER.call(partial(self._enqueue, future, work))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Release the threads after the calls that have been submitted."""
        closed = Future[None]()
        close = partial(super().shutdown, wait=False, cancel_futures=cancel_futures)
        STARTER.call(partial(_resolve, closed, close))
        if wait:
            closed.result()
            super().shutdown()

    def _enqueue[T](self, future: Future[T], work: Callable[[], T]) -> None:
        # A call stays queued if its thread cannot start, so either a worker or the error claims the future.
        claim = threading.Lock()

        def run() -> None:
            if claim.acquire(blocking=False) and future.set_running_or_notify_cancel():
                _resolve(future, work)

        try:
            super().submit(run).add_done_callback(lambda queued: queued.cancelled() and future.cancel())
            self._is_complete = self._size == 1
        except RuntimeError as error:
            if claim.acquire(blocking=False):
                with suppress(InvalidStateError):  # The caller has cancelled the call.
                    future.set_exception(ThreadStartError(self._name, error))
        self._with_starter.remove(future)


def _resolve[T](future: Future[T], work: Callable[[], T]) -> None:
    try:
        result = work()
    except BaseException as error:  # noqa: BLE001 (passed on to the waiting caller)
        future.set_exception(error)
    else:
        future.set_result(result)
