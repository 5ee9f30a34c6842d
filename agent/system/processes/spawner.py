"""Spawns child processes in threads, because a spawn waits for the disk and for a task of normal priority.

Invariants:
- A spawning thread lasts as long as the event loop, because its exit triggers its children's `--pdeathsig`.
- A spawn never waits for one in another `Lane`.
- A cancelled spawn is dropped if it is still queued, and otherwise its child is killed, even while that waits
  for its program. Until either is certain, `wait_for_cancelled_spawns` does not return.
"""

import asyncio
import errno
import os
import signal
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from enum import Enum
from weakref import WeakKeyDictionary

from agent.system import syscalls
from agent.system.processes import procfs
from agent.system.processes.child import Child, Process, run_shielded
from agent.system.processes.posix_spawn import posix_spawn, resolve_program
from agent.system.processes.realtime import raise_thread_priority
from agent.system.threads import ThreadPool, start_thread

CANCEL_TIMEOUT_S = 2.0  # After this time, a cancelled spawn is left to finish in the background.
_POLL_INTERVAL_S = 0.02
_PF_FORKNOEXEC = 0x40  # The process has not executed a program yet. From linux/sched.h.

# A blocking function that takes the arguments, the environment and the descriptors of a new process.
Execute = Callable[[Sequence[str], Mapping[str, str], Sequence[int]], Process]


class Lane(Enum):
    """An independent queue of spawns, with the name and the maximum number of its threads."""

    KITS = ("spawn-kit", 4)
    LABELLED = ("spawn-labelled", 1)  # A label is a setting of the whole agent while it spawns.
    COMMANDS = ("spawn-command", 4)
    GUARDIAN = ("spawn-guardian", 1)
    SELF_FENCE = ("spawn-self-fence", 1)


# Each loop has its own threads, so a child inherits the namespaces of the thread that runs the loop.
_pools = WeakKeyDictionary[asyncio.AbstractEventLoop, dict[Lane, ThreadPool]]()
_cancelled: set[_Spawn] = set()  # The cancelled spawns whose programs may still start.
_awaited: set[_Spawn] = set()  # The spawns that are queued or in progress, and whose callers still wait.


async def spawn(
    lane: Lane, launch: Callable[[Execute], Process], kill: Callable[[Child], Coroutine[None, None, None]]
) -> Child:
    """Call `launch` in a thread of `lane`, and return the child that it starts. Raise OSError on failure.

    If the caller is cancelled too late to prevent the start, `kill` must terminate and reap the child.
    """
    pending = _Spawn(lane, launch)
    _awaited.add(pending)
    try:
        await pending.finished.wait()
    except asyncio.CancelledError:
        await run_shielded(pending.cancel(kill))
        raise
    finally:
        _awaited.discard(pending)
    return Child(pending.result.result())


def count_pending_spawns() -> int:
    """Return the number of spawns that are queued or in progress."""
    return len(_awaited)


async def wait_for_cancelled_spawns() -> None:
    """Wait until no cancelled spawn can still start its program. The caller must apply a timeout."""
    while _cancelled:  # noqa: ASYNC110 (other threads change the set)
        await asyncio.sleep(_POLL_INTERVAL_S)


def _get_pool(lane: Lane) -> ThreadPool:
    pools = _pools.setdefault(asyncio.get_running_loop(), {})
    if lane not in pools:
        name, size = lane.value
        pools[lane] = ThreadPool(size, name, raise_thread_priority)
    return pools[lane]


class _Spawn:
    """One request for a child process, which the event loop shares with a spawning thread."""

    def __init__(self, lane: Lane, launch: Callable[[Execute], Process]) -> None:
        self._loop = asyncio.get_running_loop()
        self._is_cancelled = False
        self._thread_id: int | None = None  # This is set while the thread executes the program.
        self.finished = asyncio.Event()
        self.result = _get_pool(lane).submit(launch, self._execute)
        self.result.add_done_callback(self._notify_loop)

    async def cancel(self, kill: Callable[[Child], Coroutine[None, None, None]]) -> None:
        """Prevent the start, or else pass the child to `kill`. Give up waiting after `CANCEL_TIMEOUT_S`."""
        self._is_cancelled = True
        if self.result.cancel():
            return
        if self._thread_id is not None:
            _cancelled.add(self)
        deadline = self._loop.time() + CANCEL_TIMEOUT_S
        search: Future[None] | None = None
        try:
            while not self.result.done() and self._loop.time() < deadline:
                if self in _cancelled and (search is None or search.done()):
                    search = start_thread("spawn-cancel", self._kill_waiting_child, raise_thread_priority)
                await asyncio.sleep(_POLL_INTERVAL_S)
        finally:
            if is_abandoned := not self.result.done():
                self.result.add_done_callback(self._discard_child)
            else:
                _cancelled.discard(self)
        if not is_abandoned and self.result.exception() is None:
            await kill(Child(self.result.result()))

    def _execute(self, argv: Sequence[str], env: Mapping[str, str], files: Sequence[int]) -> Process:
        path = resolve_program(argv[0], env)
        self._thread_id = threading.get_native_id()
        try:
            if self._is_cancelled:
                raise OSError(errno.ECANCELED, os.strerror(errno.ECANCELED))
            pid = posix_spawn(path, argv, env, files)
        finally:
            self._thread_id = None
        try:
            return Process(pid, syscalls.pidfd_open(pid))
        except OSError:
            _kill_and_reap(pid)
            raise

    def _notify_loop(self, _result: Future[Process]) -> None:
        with suppress(RuntimeError):  # The loop has been closed.
            self._loop.call_soon_threadsafe(self.finished.set)

    def _kill_waiting_child(self) -> None:
        """Kill the child if it has not executed its program yet. Until then, only /proc has its PID."""
        if (thread_id := self._thread_id) is None:
            return
        with suppress(OSError):  # The spawn has finished, or the kernel does not list children.
            for pid in procfs.list_children("self", thread_id):
                stat = procfs.read_stat(pid)
                is_waiting = not stat.is_dead and stat.flags & _PF_FORKNOEXEC
                # Once the thread has left this spawn, the child may belong to the next one.
                if is_waiting and self._thread_id is not None:
                    os.kill(pid, signal.SIGKILL)
                    _cancelled.discard(self)

    def _discard_child(self, result: Future[Process]) -> None:
        if result.exception() is None:
            _kill_and_reap(result.result().pid)
            result.result().close()
        _cancelled.discard(self)


def _kill_and_reap(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
    start_thread("spawn-reap", lambda: os.waitpid(pid, 0))
