"""Replaces this process's operating system with the virtual one for the duration of a simulation.

Invariants:
- Simulated code can start no thread or child process and open no real socket. It therefore reaches neither
  AWS, a real guardian, a watchdog device nor a self-fence command.
"""

import asyncio
import errno
import os
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from importlib.metadata import EntryPoint
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn
from unittest.mock import patch
from urllib.parse import unquote

import psutil

from agent.api.client import AgentClient
from agent.api.requests.hosts import HostReport
from agent.api.transport.caller import caller_headers
from agent.cli.operate import leave
from agent.cli.setup import check
from agent.daemon import composition
from agent.guided.hosts import actions
from agent.health.space.gauge import BORROWED_DEVICES
from agent.readiness.jobs.finder import JobFinder
from agent.readiness.left_behind.search import DataSearch
from agent.reconfig import file_watcher
from agent.server import main as server
from agent.server.backend.backend import Backend
from agent.system.blocking import BlockingRunner
from recovery_kits.registry import GROUP, kits
from tests.support.virtual_cluster.devices import VirtualKit
from tests.support.virtual_cluster.host import AgentProcess
from tests.support.virtual_cluster.kernel import PROCESS, Loop, current_process, current_program
from tests.support.virtual_cluster.network import Selector, Socket

if TYPE_CHECKING:
    from tests.support.virtual_cluster.cluster import VirtualCluster

EPOCH_S = 1_800_000_000  # the Unix time at which the virtual clock reads zero
WORK_UNIT_S = 0.000_02  # `time.perf_counter` advances this much per call, so that time slices are repeatable.


@contextmanager
def virtual_system(cluster: VirtualCluster) -> Iterator[None]:
    clock, random, work = cluster.clock, cluster.random, count()
    cpu_times = psutil.cpu_times()

    def wall_s() -> float:
        process = PROCESS.get()
        return EPOCH_S + clock.now_s + (process.host.wall_clock_offset_s if process else 0)

    def forbid(*_: object, **__: object) -> NoReturn:
        cluster.fail("simulated code tried to start a thread or a process")
        raise OSError(errno.EPERM, "the virtual cluster starts no threads or processes")

    standard_library: dict[str, object] = {
        "time.time": wall_s,
        "time.time_ns": lambda: round(wall_s() * 1e6) * 1_000,
        "time.monotonic": lambda: clock.now_s,
        "time.monotonic_ns": lambda: round(clock.now_s * 1e9),
        "time.clock_gettime_ns": lambda _clock: round(clock.now_s * 1e9),
        "time.perf_counter": lambda: next(work) * WORK_UNIT_S,
        "time.sleep": lambda duration_s: current_program().sleep(duration_s),
        "secrets.token_bytes": random.randbytes,
        "secrets.randbits": random.getrandbits,
        "random.uniform": random.uniform,
        "socket.socket": Socket,
        "selectors.DefaultSelector": Selector,
        "asyncio.events.new_event_loop": lambda: Loop(clock, random),
        "sqlite3.connect": partial(_connect_database, sqlite3.connect),
        "faulthandler.dump_traceback_later": lambda timeout_s, **_: _agent_process().limit_exit(timeout_s),
        "faulthandler.cancel_dump_traceback_later": lambda: _agent_process().limit_exit(None),
        "psutil.cpu_times": lambda: cpu_times,  # Every virtual host is idle.
        "signal.signal": lambda *_: None,
        "signal.raise_signal": lambda number: _agent_process().signal_handlers[number](),
        "threading.Thread.start": forbid,
        "subprocess.Popen.__init__": forbid,
        "os.fork": forbid,
        "os.posix_spawn": forbid,
        "agent.system.processes.spawner._get_pool": forbid,
    }
    kit = EntryPoint(VirtualKit.kind, f"{VirtualKit.__module__}:{VirtualKit.__name__}", GROUP)
    with ExitStack() as stack:
        for target, replacement in standard_library.items():
            stack.enter_context(patch(target, replacement))
        for owner, name, replacement in _list_adapters():
            stack.enter_context(patch.object(owner, name, replacement))
        stack.enter_context(patch.dict(kits()._entry_points, {kit.name: kit}))
        stack.enter_context(patch.dict(kits()._loaded, {kit.name: VirtualKit}))
        stack.enter_context(patch.dict(os.environ, NOTIFY_SOCKET="/virtual/systemd"))
        os.environ.setdefault(BORROWED_DEVICES, "")  # A simulation may run without pytest.
        for variable in ("KAGE_APPS_CGROUP", "WATCHDOG_USEC"):
            os.environ.pop(variable, None)
        yield


def _agent_process() -> AgentProcess:
    process = current_process()
    assert isinstance(process, AgentProcess)
    return process


def _connect_database(connect: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    connection = connect(*arguments, **options)
    current_process().files[connection] = None
    return connection


def _list_adapters() -> list[tuple[object, str, object]]:
    """Return replacements for the product's parts that use threads or Unix sockets, or inspect the host."""
    return [
        (BlockingRunner, "_start_thread", _start_blocking_call),
        (file_watcher, "ConfigWatch", _watch_file),
        (composition, "serve", _serve_api),
        (composition, "serve_console", lambda *_: asyncio.sleep(0)),
        (AgentClient, "_exchange", _exchange),
        (leave, "_is_stop_command", lambda: current_process().is_stop_command),
        (check, "run_host_checks", lambda *_: asyncio.sleep(0, ([], []))),
        (actions, "_find_jobs", lambda _: HostReport()),
        (JobFinder, "find_unguarded", lambda *_: asyncio.sleep(0, [])),
        (DataSearch, "find_state", lambda *_: asyncio.sleep(0, [])),
    ]


def _start_blocking_call(_runner: BlockingRunner, work: Callable[[], Any]) -> Any:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, Loop)
    return loop.start_blocking_call(work)


@asynccontextmanager
async def _watch_file(path: Path, changed: Callable[[], None]) -> AsyncIterator[None]:
    """Call `changed` after each change of the file, with the timing of the real watcher."""

    def version() -> object:
        with suppress(OSError):
            return path.stat().st_mtime_ns, path.read_bytes()
        return None

    async def poll(known: object) -> None:
        while True:
            await asyncio.sleep(file_watcher.POLL_INTERVAL_S)
            if (current := version()) != known:
                known = current
                await asyncio.sleep(file_watcher.DEBOUNCE_S)
                changed()

    task = asyncio.create_task(poll(version()))
    try:
        yield
    finally:
        task.cancel()


async def _serve_api(backend: Backend, _socket: Path) -> None:
    process = _agent_process()
    process.backend = backend
    try:
        await asyncio.Event().wait()
    finally:
        process.backend = None


def _exchange(client: AgentClient, method: str, target: str, body: bytes | None) -> tuple[int, bytes]:
    """Pass a request of the `kage` command to the ASGI application of its host's agent."""
    host = current_process().host
    headers = caller_headers()

    async def exchange() -> tuple[int, bytes]:
        process = host.process
        if process is None or process.backend is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory")
        if process.application is None:
            api = server.ClusterEndpoints(process.backend)  # type: ignore[attr-defined]
            process.application = server._build_application(process.backend, api, console=False)
        async with asyncio.timeout(client._timeout_s):
            return await host.call(_request(process.application, method, target, body or b"", headers))

    try:
        return current_program().wait(exchange)
    except OSError as error:
        raise client._connection_error(error) from error


async def _request(
    application: Any, method: str, target: str, body: bytes, headers: dict[str, str]
) -> tuple[int, bytes]:
    path, _, query = target.partition("?")
    headers = {**headers, "Content-Type": "application/json", "Content-Length": str(len(body))}
    scope = {
        "type": "http",
        "method": method,
        "path": unquote(path),
        "query_string": query.encode(),
        "headers": [(name.lower().encode(), value.encode()) for name, value in headers.items()],
    }
    incoming, sent = asyncio.Queue[dict[str, Any]](), list[dict[str, Any]]()
    incoming.put_nowait({"type": "http.request", "body": body})

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    await application(scope, incoming.get, send)
    return sent[0]["status"], b"".join(message.get("body", b"") for message in sent[1:])
