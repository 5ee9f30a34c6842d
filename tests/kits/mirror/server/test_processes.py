"""Tests that a disk server process is attributed to the correct leg, even while it is in exec or exiting."""

import asyncio
import os
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from agent.system.processes import procfs
from recovery_kits.mirror.server import processes as module
from recovery_kits.mirror.server.processes import ServerProcess, find_server_processes
from tests.kits.mirror.nbd_servers import NbdSandbox
from tests.support.capabilities import needs, program
from tests.support.fake_proc import format_stat

STARTS = 300  # Some runs catch none of these in exec; the later tests cover that case deterministically.
PID = 4711
PROGRAM = "nbdkit"  # the connection process of earlier releases


@pytest.mark.slow
@needs(program(PROGRAM))
def test_starting_server_is_not_mistaken_for_exiting_server(place: NbdSandbox, tmp_path: Path) -> None:
    here, there = socket.socketpair()
    line = there.fileno()
    command = (PROGRAM, "-s", "-P", str(tmp_path / "pid-127.0.0.1"), "file", f"file={place.image}")
    servers = list[subprocess.Popen[bytes]]()

    def start() -> None:
        while len(servers) < STARTS:
            servers.append(subprocess.Popen(command, stdin=line, stdout=line))

    async def look() -> list[ServerProcess]:
        found = list[ServerProcess]()
        while not starting.done():
            found += await find_server_processes(tmp_path / "another")
        return found

    with here, there, ThreadPoolExecutor(1) as threads:
        try:
            starting = threads.submit(start)
            found = asyncio.run(look())
            starting.result()
            assert all(server.poll() is None for server in servers)
            assert not {each.pid for each in found} & {server.pid for server in servers}
        finally:
            for server in servers:
                server.kill()
                server.wait()


@pytest.fixture
def executed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Fake a /proc in which nbdkit is in exec and has no arguments yet. Return a function that adds them."""
    process = tmp_path / "proc" / str(PID)
    process.mkdir(parents=True)
    (process / "exe").symlink_to(f"/usr/sbin/{PROGRAM}")
    (process / "stat").write_text(format_stat(PID, "python3", "R"))  # An exec changes `exe` before the name.
    (process / "status").write_text(f"Name:\tpython3\nUid:\t{os.getuid()}\t0\t0\t0\n")
    (process / "cmdline").write_bytes(b"")
    monkeypatch.setattr(procfs, "ROOT", str(tmp_path / "proc"))

    def finish_exec() -> None:
        (process / "cmdline").write_bytes(b"nbdkit\0-s\0-P\0/run/dir1/pid\0")

    return finish_exec


@pytest.mark.parametrize(
    ("directory", "found"), [("/run/dir1", [ServerProcess(PID, Path("/run/dir1"))]), ("/run/dir2", [])]
)
def test_process_in_exec_is_polled_until_arguments_identify_its_leg(
    executed: Callable[[], None], monkeypatch: pytest.MonkeyPatch, directory: str, found: list[ServerProcess]
) -> None:
    monkeypatch.setattr("time.sleep", lambda _: executed())
    assert asyncio.run(find_server_processes(Path(directory))) == found


def test_server_process_of_another_user_is_ignored(executed: Callable[[], None], tmp_path: Path) -> None:
    executed()
    assert asyncio.run(find_server_processes(Path("/run/dir1")))
    (tmp_path / f"proc/{PID}/status").write_text(f"Uid:\t{os.getuid() + 1}\t0\t0\t0\n")
    assert not asyncio.run(find_server_processes(Path("/run/dir1")))


@pytest.mark.usefixtures("executed")
def test_process_stuck_in_exec_is_reported_with_unknown_leg(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_EXEC_TIMEOUT_S", 0.05)
    assert asyncio.run(find_server_processes(Path("/run/dir1"))) == [ServerProcess(PID, None)]


@pytest.mark.parametrize(("state", "found"), [("D", [ServerProcess(PID, None)]), ("Z", [])])
def test_exiting_connection_process_counts_until_its_disk_io_has_completed(
    executed: Callable[[], None], tmp_path: Path, state: str, found: list[ServerProcess]
) -> None:
    process = tmp_path / "proc" / str(PID)
    (process / "exe").unlink()
    (process / "stat").write_text(format_stat(PID, "kage-nbd", state))
    assert asyncio.run(find_server_processes(Path("/run/dir1"))) == found
