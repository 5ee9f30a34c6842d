"""Tests of the ports and programs that identify an application, with real processes."""

import os
import shutil
import socket
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from unittest.mock import Mock

import psutil
import pytest

from agent.process.footprint import Footprint, _identify, is_present, take_footprint
from agent.system.processes import procfs
from tests.support.waiting import wait_until


@contextmanager
def daemon(seconds):
    """Yield the PID of a `sleep` that is no child of this process."""
    with subprocess.Popen(
        ["sh", "-c", f"sleep {seconds}.{os.getpid()} & echo $!; wait"], stdout=subprocess.PIPE
    ) as parent:
        process = psutil.Process(int(parent.stdout.readline()))
        try:
            wait_until(lambda: process.cmdline()[:1] == ["sleep"])
            yield process.pid
        finally:
            process.kill()


def listen_on_fixed_port():
    for port in range(9_100, 9_200):
        with suppress(OSError):
            return socket.create_server(("127.0.0.1", port))
    raise AssertionError("no port is free")


def test_program_matches_another_instance_but_not_other_operands_or_ignored_process():
    with daemon(60) as pid:
        footprint = take_footprint([pid])
    with daemon(61):
        assert not is_present(footprint)
    with daemon(60) as pid:
        assert is_present(footprint)
        assert not is_present(footprint, {pid})


@pytest.mark.parametrize("name", ["server", "server-with-a-very-long-name", "サーバ"])
def test_search_inspects_only_processes_whose_name_can_match(tmp_path, monkeypatch, name):
    with ExitStack() as stack:
        pids = []
        for program in ("other", "other", name):
            if not (tmp_path / program).exists():
                (tmp_path / program).symlink_to(shutil.which("sh"))
            process = stack.enter_context(subprocess.Popen([tmp_path / program], stdin=subprocess.PIPE))
            wait_until(lambda pid=process.pid: str(tmp_path) in "".join(procfs.read_command_line(pid)))
            pids.append(process.pid)
        monkeypatch.setattr(os, "getpid", lambda: -1)  # A child of the agent has no footprint.
        footprint = take_footprint(pids[-1:])
        monkeypatch.undo()
        monkeypatch.setattr(procfs, "list_pids", lambda: pids)
        monkeypatch.setattr("agent.process.footprint._identify", identify := Mock(wraps=_identify))
        assert is_present(footprint)
        identify.assert_called_once_with(pids[-1])


def test_running_script_has_no_footprint():
    with daemon(60) as pid:
        assert take_footprint([pid, psutil.Process(pid).ppid()]) is None


def test_footprint_has_fixed_port_but_no_ephemeral_one():
    with listen_on_fixed_port() as fixed, socket.create_server(("127.0.0.1", 0)) as ephemeral:
        footprint = take_footprint([os.getpid()])
        assert fixed.getsockname()[1] in footprint.ports
        assert ephemeral.getsockname()[1] not in footprint.ports
        assert is_present(footprint)
        assert not is_present(footprint, {os.getpid()})


def test_port_of_health_check_counts_only_while_this_host_listens_on_it():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert take_footprint([], port) == Footprint(ports=(port,))
    assert take_footprint([], port) is None
    assert not is_present(Footprint(ports=(port,)))


def test_footprint_without_sockets_or_port_reads_no_socket_table(monkeypatch) -> None:
    monkeypatch.setattr("agent.process.footprint.listeners_by_inode", None)
    assert take_footprint(()) is None
