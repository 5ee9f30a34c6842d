"""Tests which processes of a unit are examined."""

import os
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from agent.readiness.essentials import processes
from agent.readiness.essentials.processes import find_own_sockets, select_processes
from recovery_kits.linux import sockets

Start = Callable[..., int]


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Provide a function that starts a worker with some descriptors, and returns its PID once it is idle."""
    monkeypatch.setattr(processes, "is_scratch", lambda path: "/cache/" in path)
    with ExitStack() as stack:

        def start_worker(*descriptors: int, program: tuple[str, ...] = ("cat",)) -> int:
            pipe = subprocess.PIPE
            worker = stack.enter_context(
                subprocess.Popen(program, stdin=pipe, stdout=pipe, pass_fds=descriptors, bufsize=0)
            )
            assert worker.stdin
            assert worker.stdout
            worker.stdin.write(b"\n")
            worker.stdout.readline()
            return worker.pid

        yield start_worker


def test_last_of_many_workers_is_selected_if_it_alone_uses_a_file_or_a_port(start: Start, tmp_path: Path):
    first, *others = (start() for _ in range(10))
    with (tmp_path / "queue").open("w") as written, (tmp_path / "queue").open() as read:
        reader, writer = start(read.fileno()), start(written.fileno())
    with socket.create_server(("127.0.0.1", 0)) as server:
        listener = start(server.fileno())
    assert select_processes([first, *others, reader, writer, listener]) == [first, reader, writer, listener]


def test_worker_that_alone_has_loaded_some_code_is_selected(start: Start) -> None:
    pids = [start(), start(), start(program=("tee",))]
    assert select_processes(pids) == [pids[0], pids[2]]


def test_connections_and_cached_files_do_not_distinguish_workers(start: Start, tmp_path: Path) -> None:
    first = start()
    (tmp_path / "cache").mkdir()
    ours, theirs = socket.socketpair()
    with ours, theirs, (tmp_path / "cache/page").open("w") as page:
        assert select_processes([first, start(theirs.fileno(), page.fileno())]) == [first]


def test_selection_that_runs_out_of_time_fails_with_a_remedy(start: Start, monkeypatch) -> None:
    monkeypatch.setattr(processes, "SELECTION_TIMEOUT_S", 0)
    with pytest.raises(TimeoutError, match=r"the 2 processes .* fewer workers"):
        select_processes([start(), start()])


def test_socket_behind_many_descriptors_is_found(start: Start, monkeypatch) -> None:
    monkeypatch.setattr(sockets, "_MAX_DESCRIPTORS", 3)
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert str(os.fstat(server.fileno()).st_ino) in find_own_sockets([start(server.fileno())])
