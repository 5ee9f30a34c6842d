"""Tests which real processes count as idle while they stop, and are therefore killed at the timeout."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from agent.core.enums import Action
from agent.executor import overtime
from agent.executor.overtime import ProgressWatch
from recovery_kits.linux import call_counter
from recovery_kits.sdk.workload import ShowsWorkload, Workload
from tests.support.capabilities import TRACEPOINTS, needs

pytestmark = [pytest.mark.slow, needs(TRACEPOINTS)]

SAMPLE_S = 0.2
IDLE_SAMPLES = 10
# The server is the parent of the application, which repeats its step ten times a second.
PROGRAM = """
import ctypes, mmap, os, signal, socket, sys, threading, time
tcp = socket.create_server(("127.0.0.1", 0))
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("127.0.0.1", 0))
unix = socket.create_server("sink", family=socket.AF_UNIX)
tcp_address, udp_address = tcp.getsockname(), udp.getsockname()

def upload():
    with socket.create_connection(tcp_address) as connection:
        connection.send(b"row")
        connection.recv(1)

def upload_in_child():
    if os.fork() == 0:
        upload()
        os._exit(0)
    os.wait()

def send_datagram():
    with socket.socket(type=socket.SOCK_DGRAM) as brief:
        brief.sendto(b"row", udp_address)

def send_datagram_once():
    while not os.path.exists("observed"):
        time.sleep(0.1)
    send_datagram()

def write_in_orphan():
    if os.fork() == 0:
        with open("rows", "a") as rows:
            rows.write("row")
        os._exit(0)

def write_to_brief_mapping():
    with mmap.mmap(f, 8) as memory:
        memory[:3] = b"row"

def answer_once():
    listener = socket.create_server("own", family=socket.AF_UNIX)
    threading.Thread(target=lambda: listener.accept()[0].send(b"row"), daemon=True).start()
    return listener

def repeat_step(parent):
    print(os.getpid(), flush=True)
    while os.getppid() == parent:
        time.sleep(0.1)
        exec(STEP, globals())
    os._exit(0)

def leave_steps_to_thread():
    threading.Thread(target=repeat_step, args=[os.getppid()]).start()
    ctypes.CDLL(None).pthread_exit(0)

def acknowledge():
    while True:
        with tcp.accept()[0] as connection:
            connection.recv(3)

STEP = compile(sys.argv[2], "step", "exec")
if os.fork() == 0:
    for inherited in (tcp, udp, unix):
        inherited.close()
    exec(sys.argv[1])
    repeat_step(os.getppid())
threading.Thread(target=acknowledge, daemon=True).start()
sys.stdin.read()
"""
UNIX_CLIENT = "s = socket.socket(socket.AF_UNIX); s.connect('sink')"
LISTENERS = "s = socket.create_server(('127.0.0.1', 0)), socket.create_server('own', family=socket.AF_UNIX)"
MAPPED_FILE = "f = os.memfd_create('rows'); os.truncate(f, 8); m = mmap.mmap(f, 8, access=mmap.ACCESS_{})"
SHARED_MEMORY = MAPPED_FILE.format("WRITE")
ONCE = "if os.path.exists('observed') and 'done' not in globals(): done = {}"
FAILED_ACCEPT = "try: s[0].accept()\nexcept BlockingIOError: pass"
POOL = "pool = [socket.create_connection(tcp_address) for _ in range(100)]"
PIPE = "f = os.memfd_create('rows'); os.write(f, b'row'); r, w = os.pipe()"
LONG_WRITE = f"{PIPE}; threading.Thread(target=os.write, args=[w, bytes(1 << 20)], daemon=True).start()"
NO_WAIT = "signal.signal(signal.SIGCHLD, signal.SIG_IGN)"
READ_FILE = "f = os.open('/proc/self/stat', os.O_RDONLY); os.read(f, 99); os.close(f)"
SPOOL = "os.mkdir('0'); i = 0"
SIGNALS = "signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)"
WITHOUT_MAIN_THREAD = "{}; leave_steps_to_thread()"


class StoppingUnit(ShowsWorkload):
    def __init__(self, pid: int) -> None:
        self._pid = pid

    async def find_workload(self, _action: Action) -> Workload:
        return Workload([self._pid], lacks_stop_timeout=True)


@pytest.fixture(autouse=True)
def ignore_cpu_time(monkeypatch):
    monkeypatch.setattr(overtime, "MIN_CPU_SHARE", 0.5)  # Only the output may decide, even on a slow host.


@contextmanager
def run_application(directory: Path, setup: str = "", step: str = ""):
    """Run the program, and yield the PID of its application."""
    command = [sys.executable, "-IS", "-c", PROGRAM, setup, step]
    with subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        yield int(server.stdout.readline())


def seems_idle(pid: int, once_idle=lambda: None) -> bool:
    """Return whether most of the last samples of a stop show no progress. Call `once_idle` early on."""

    async def sample() -> list[bool]:
        progress = ProgressWatch(Action.REMOVE, ignores_timers=True)
        results = list[bool]()
        for _ in range(2 * IDLE_SAMPLES):
            results.append(await progress.has_progressed(StoppingUnit(pid)))
            if not results[-1] and results.count(False) == 3:
                once_idle()
            await asyncio.sleep(SAMPLE_S)
        await progress.close()
        return results

    # A busy host may keep a process from running, or block it, during some samples.
    is_idle = asyncio.run(sample())[IDLE_SAMPLES:].count(False) > IDLE_SAMPLES / 2
    descriptors = [path for path in Path("/proc/self/fd").iterdir() if path.exists()]
    assert "anon_inode:[perf_event]" not in map(os.readlink, descriptors)
    return is_idle


@pytest.mark.parametrize(
    ("setup", "step", "is_idle"),
    [
        pytest.param(UNIX_CLIENT, "s.send(b'row')", False, id="unix"),
        pytest.param(
            "s = socket.socket(type=socket.SOCK_DGRAM)", "s.sendto(b'row', udp_address)", False, id="udp"
        ),
        pytest.param("", "upload()", False, id="brief-tcp"),
        pytest.param("", "upload_in_child()", False, id="brief-command"),
        pytest.param(POOL, "s = pool.pop(); s.send(b'row'); s.close()", False, id="closing-pool"),
        pytest.param(NO_WAIT, "write_in_orphan()", False, id="orphan"),
        pytest.param(PIPE, "os.splice(f, w, 3, offset_src=0); os.read(r, 3)", False, id="splice"),
        pytest.param(LONG_WRITE, "", False, id="unfinished-write"),
        pytest.param(SPOOL, "os.rename(str(i), str(i + 1)); i += 1", False, id="rename"),
        pytest.param(f"{PIPE}; os.truncate(f, 8)", "write_to_brief_mapping()", False, id="brief-mapping"),
        pytest.param(WITHOUT_MAIN_THREAD.format(UNIX_CLIENT), "s.send(b'row')", False, id="sending-thread"),
        pytest.param(
            WITHOUT_MAIN_THREAD.format(SHARED_MEMORY),
            "m[:3] = b'row'",
            False,
            id="mapping-thread",
        ),
        pytest.param(SHARED_MEMORY, "m[:3] = b'row'", False, id="shared-memory"),
        pytest.param("", "", True, id="timer"),
        pytest.param(MAPPED_FILE.format("READ"), "m[:3]", True, id="read-only-memory"),
        pytest.param("m = mmap.mmap(-1, 8)", "m[:3] = b'row'", True, id="own-memory"),
        pytest.param(SIGNALS, "", True, id="signals"),
        pytest.param(WITHOUT_MAIN_THREAD.format("pass"), "", True, id="timer-thread"),
        pytest.param("", READ_FILE, True, id="reading"),
        pytest.param(LISTENERS, "", True, id="listeners"),
        pytest.param(f"{LISTENERS}; s[0].setblocking(False)", FAILED_ACCEPT, True, id="no-client"),
        pytest.param(UNIX_CLIENT, "", True, id="silent-unix"),
        pytest.param("s = socket.create_connection(tcp_address)", "", True, id="silent-tcp"),
    ],
)
def test_unit_is_idle_only_if_it_cannot_be_sending(tmp_path: Path, setup, step, is_idle) -> None:
    with run_application(tmp_path, setup, step) as pid:
        assert seems_idle(pid) == is_idle


@pytest.mark.parametrize(
    ("setup", "step"),
    [
        pytest.param("", ONCE.format("send_datagram()"), id="main-thread"),
        pytest.param("threading.Thread(target=send_datagram_once, daemon=True).start()", "", id="old-thread"),
        pytest.param("", ONCE.format("threading.Thread(target=send_datagram).start()"), id="new-thread"),
        pytest.param("", ONCE.format("upload_in_child()"), id="new-process"),
    ],
)
def test_single_datagram_shows_that_unit_is_not_idle(tmp_path: Path, setup, step) -> None:
    with run_application(tmp_path, setup, step) as pid:
        assert not seems_idle(pid, (tmp_path / "observed").touch)


def test_single_brief_client_shows_that_unit_is_not_idle(tmp_path: Path, monkeypatch) -> None:
    def connect() -> None:
        with socket.socket(socket.AF_UNIX) as client:
            client.connect("own")
            client.recv(3)

    monkeypatch.chdir(tmp_path)
    with run_application(tmp_path, "s = answer_once()") as pid:
        assert not seems_idle(pid, connect)


def test_unit_is_not_idle_if_kernel_cannot_count_calls(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(call_counter, "_find_tracepoint", lambda: 0xFFFF)
    with run_application(tmp_path) as pid:
        assert not seems_idle(pid)


def test_unit_is_not_idle_if_its_counters_would_exhaust_descriptors(tmp_path: Path, monkeypatch) -> None:
    limit = 2 * (max(int(path.name) for path in Path("/proc/self/fd").iterdir()) + 50)
    threads = f"[threading.Thread(target=time.sleep, args=[60], daemon=True).start() for _ in range({limit})]"
    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (limit, limit))
    with run_application(tmp_path, threads) as pid:
        assert not seems_idle(pid)
