"""The scheduler of the virtual cluster: one event loop, the processes that share it, and blocking programs.

Every task and callback belongs to the process in whose context it was created (`PROCESS`). The scenario and
the hosts' own logic belong to no process.
"""

import _thread
import asyncio
import contextvars
import io
import sys
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any

from tests.support.virtual_time import VirtualTime

if TYPE_CHECKING:
    from tests.support.virtual_cluster.host import Host

PROCESS = contextvars.ContextVar["Process | None"]("process", default=None)
_PROGRAM = contextvars.ContextVar["Program | None"]("program", default=None)
BLOCKING_CALL_S = (0.000_2, 0.003)  # the range of the duration of a disk operation


class ProgramKilled(BaseException):
    """Unwinds a blocking program whose caller was cancelled."""


class Process:
    """A process on a host, which owns tasks, open files and signal handlers."""

    def __init__(self, host: Host) -> None:
        self.host, self.is_alive = host, True
        self.is_stop_command = False  # whether systemd runs it to stop a unit
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.files: dict[Any, None] = {}  # sockets and databases, which are closed when the process ends
        self.signal_handlers: dict[int, Callable[[], object]] = {}
        self.context = contextvars.Context()
        self.context.run(PROCESS.set, self)

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `work` as a task of this process."""
        return self.host.cluster.loop.create_task(work, context=self.context.copy())

    def kill(self) -> None:
        """End the process. Its tasks unwind, but can no longer reach the disk, the network or a resource."""
        self.is_alive = False
        for file in list(self.files):
            file.close()
        self.files.clear()
        for task in list(self.tasks):
            task.cancel()


def current_process() -> Process:
    process = PROCESS.get()
    assert process is not None, "this code must run inside an agent: use `await host.call(...)`"
    return process


class _Task(asyncio.Task[Any]):
    """A task whose hash is its serial number, so that a task group cancels its tasks in a fixed order."""

    def __init__(self, serial: int, *arguments: Any, **options: Any) -> None:
        self._serial = serial
        super().__init__(*arguments, **options)

    def __hash__(self) -> int:
        return self._serial


class Clock(VirtualTime):
    """The virtual clock. Inside a blocking program, it waits for the main loop instead of advancing."""

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout != 0:
            if (program := _PROGRAM.get()) is not None:
                program.sleep(timeout)
            else:
                assert timeout is not None, "deadlock: no task is runnable and no timer is pending"
                self.now_s += timeout
        return []


class Loop(asyncio.BaseEventLoop):
    """An event loop without file descriptors or threads. Its sockets are those of `network.py`."""

    def __init__(self, clock: Clock, random: Random) -> None:
        super().__init__()
        self._selector, self._random, self._serials = clock, random, count()
        self._clock_resolution = 1e-7

    def time(self) -> float:
        return self._selector.now_s

    def create_task(self, coro: Any, *, name: Any = None, context: Any = None, **_: Any) -> asyncio.Task[Any]:
        task = _Task(next(self._serials), coro, loop=self, name=name, context=context)
        process = PROCESS.get() if context is None else context.get(PROCESS)
        if process is not None and _PROGRAM.get() is None:
            process.tasks[task] = None
            task.add_done_callback(process.tasks.pop)
            if not process.is_alive:
                self.call_soon(task.cancel)
        return task

    def start_blocking_call[T](self, work: Callable[[], T]) -> Future[T]:
        """Run `work` after a short delay, as a worker thread would, unless its process has ended by then."""
        future, process = Future[T](), PROCESS.get()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                if process is not None and not process.is_alive:
                    raise asyncio.CancelledError
                future.set_result(work())
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 (passed on to the caller)
                future.set_exception(error)

        self.call_later(self._random.uniform(*BLOCKING_CALL_S), run)
        return future

    def run_in_executor(self, _executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        return asyncio.wrap_future(self.start_blocking_call(partial(func, *args)), loop=self)

    def add_signal_handler(self, sig: int, callback: Any, *args: Any) -> None:
        current_process().signal_handlers[sig] = partial(callback, *args)

    def add_reader(self, fd: Any, callback: Any, *args: Any) -> None:
        fd.on_readable(partial(callback, *args))

    def remove_reader(self, fd: Any) -> bool:
        fd.on_readable(None)
        return True

    async def sock_connect(self, sock: Any, address: Any) -> None:
        await sock.open_connection(address)

    async def create_connection(
        self, protocol_factory: Any, *_address: Any, sock: Any = None, **_: Any
    ) -> Any:  # type: ignore[override]
        if sock is None:
            raise ConnectionRefusedError("the virtual cluster has no servers outside its comm paths")
        protocol = protocol_factory()
        sock.attach(protocol)
        return sock, protocol

    def _process_events(self, _events: object) -> None:
        """Do nothing, because the network delivers data in timer callbacks."""

    def _write_to_self(self) -> None:
        """Do nothing, because no other thread runs while the loop waits."""


class Program:
    """Blocking code, such as a `kage` command, on a thread that runs only while the event loop is paused."""

    def __init__(self) -> None:
        self.stdout, self.stderr = io.StringIO(), io.StringIO()
        self._resumed, self._paused = _thread.allocate_lock(), _thread.allocate_lock()
        self._resumed.acquire()
        self._paused.acquire()
        self._request: Callable[[], Coroutine[Any, Any, Any]] | None = None
        self._response = Future[Any]()

    async def run[T](self, main: Callable[[], T]) -> T:
        """Run `main` to its end, and serve its calls of `wait` on the event loop."""
        result, context = Future[T](), contextvars.copy_context()

        def thread() -> None:
            self._resumed.acquire()
            _PROGRAM.set(self)
            try:
                result.set_result(main())
            except BaseException as error:  # noqa: BLE001 (passed on to the caller)
                result.set_exception(error)
            self._paused.release()

        _thread.start_new_thread(context.run, (thread,))
        try:
            while self._resume(result):
                assert self._request is not None
                self._response = Future()
                try:
                    self._response.set_result(await self._request())
                except Exception as error:  # noqa: BLE001 (passed on to the program)
                    self._response.set_exception(error)
        finally:
            while not result.done():
                self._response = Future()
                self._response.set_exception(ProgramKilled())
                self._resume(result)
        return result.result()

    def wait[T](self, request: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Block the program until the event loop has run `request`, and return its result."""
        self._request = request
        self._paused.release()
        self._resumed.acquire()
        result: T = self._response.result()
        return result

    def sleep(self, duration_s: float | None) -> None:
        assert duration_s is not None, "deadlock: a blocking program waits without a timeout"
        self.wait(partial(asyncio.sleep, duration_s))

    def _resume(self, result: Future[Any]) -> bool:
        """Run the program until it blocks or ends, and return whether it is still running."""
        streams, (sys.stdout, sys.stderr) = (sys.stdout, sys.stderr), (self.stdout, self.stderr)
        try:
            self._resumed.release()
            self._paused.acquire()
        finally:
            sys.stdout, sys.stderr = streams
        return not result.done()


def current_program() -> Program:
    program = _PROGRAM.get()
    assert program is not None, "a blocking call was made on the event loop"
    return program
