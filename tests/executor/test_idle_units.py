"""Tests which real processes count as idle while they stop, and are therefore killed at the timeout."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from agent.core.enums import Action
from agent.executor import overtime
from agent.executor.overtime import ProgressWatch
from recovery_kits.sdk.workload import ShowsWorkload, Workload

pytestmark = pytest.mark.slow

SAMPLE_S = 0.2
IDLE_SAMPLES = 10
# The server is the parent of the application, which repeats its step ten times a second.
PROGRAM = """
import mmap, os, resource, socket, sys, threading, time
tcp = socket.create_server(("127.0.0.1", 0))
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("127.0.0.1", 0))
unix = socket.create_server("sink", family=socket.AF_UNIX)
tcp_address, udp_address = tcp.getsockname(), udp.getsockname()
journal, log = socket.socketpair()

def upload():
    with socket.create_connection(tcp_address) as connection:
        connection.send(b"row")
        connection.recv(1)

def upload_in_child():
    if os.fork() == 0:
        upload()
        os._exit(0)
    os.wait()

def acknowledge():
    while True:
        with tcp.accept()[0] as connection:
            connection.recv(3)
            time.sleep(0.005)

if os.fork() == 0:
    for inherited in (tcp, udp, unix, journal):
        inherited.close()
    exec(sys.argv[1])
    os.dup2(log.fileno(), 2)
    print(os.getpid(), flush=True)
    parent = os.getppid()
    while os.getppid() == parent:
        time.sleep(0.1)
        exec(sys.argv[2])
    os._exit(0)
threading.Thread(target=acknowledge, daemon=True).start()
sys.stdin.read()
"""
UNIX_CLIENT = "s = socket.socket(socket.AF_UNIX); s.connect('sink')"
LISTENERS = "s = socket.create_server(('127.0.0.1', 0)), socket.create_server('own', family=socket.AF_UNIX)"
MAPPED_FILE = "f = os.memfd_create('rows'); os.truncate(f, 8); m = mmap.mmap(f, 8, access=mmap.ACCESS_{})"
MANY_FILES = "resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048)); [os.dup(0) for _ in range(1024)]"


class StoppingUnit(ShowsWorkload):
    def __init__(self, pid: int) -> None:
        self._pid = pid

    async def find_workload(self, _action: Action) -> Workload:
        return Workload([self._pid], lacks_stop_timeout=True)


async def count_idle_samples(pid: int) -> int:
    """Return how many of the last `IDLE_SAMPLES` samples of a stop show no progress."""
    progress = ProgressWatch(Action.REMOVE, ignores_timers=True)
    unit = StoppingUnit(pid)
    watching = asyncio.create_task(progress.watch_sockets(asyncio.Lock()))
    results = list[bool]()
    for _ in range(2 * IDLE_SAMPLES):
        results.append(await progress.has_progressed(unit))
        await asyncio.sleep(SAMPLE_S)
    watching.cancel()
    return results[IDLE_SAMPLES:].count(False)


@pytest.mark.parametrize(
    ("setup", "step", "is_idle"),
    [
        pytest.param(UNIX_CLIENT, "s.send(b'row')", False, id="unix"),
        pytest.param(
            "s = socket.socket(type=socket.SOCK_DGRAM)", "s.sendto(b'row', udp_address)", False, id="udp"
        ),
        pytest.param("", "upload()", False, id="brief-tcp"),
        pytest.param("", "upload_in_child()", False, id="brief-command"),
        pytest.param(f"{MANY_FILES}; {UNIX_CLIENT}", "s.send(b'row')", False, id="many-descriptors"),
        pytest.param(MAPPED_FILE.format("WRITE"), "m[:3] = b'row'", False, id="shared-memory"),
        pytest.param("", "", True, id="timer"),
        pytest.param(MAPPED_FILE.format("READ"), "m[:3]", True, id="read-only-memory"),
        pytest.param("m = mmap.mmap(-1, 8)", "m[:3] = b'row'", True, id="own-memory"),
        pytest.param("", "os.system(':')", True, id="command-without-socket"),
        pytest.param(LISTENERS, "", True, id="listeners"),
        pytest.param("a, b = socket.socketpair()", "a.send(b'x'); b.recv(1)", True, id="own-pair"),
        pytest.param("s = socket.create_connection(tcp_address)", "", True, id="silent-tcp"),
    ],
)
def test_unit_is_idle_only_if_it_cannot_be_sending(tmp_path: Path, monkeypatch, setup, step, is_idle) -> None:
    monkeypatch.setattr(overtime, "MIN_CPU_SHARE", 0.5)  # Only the sockets may decide, even on a slow host.
    command = [sys.executable, "-IS", "-c", PROGRAM, setup, step]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        pid = int(server.stdout.readline())
        idle_samples = asyncio.run(count_idle_samples(pid))
    # A busy host may keep a process from running, or block it, during some samples.
    assert (idle_samples > IDLE_SAMPLES / 2) == is_idle
