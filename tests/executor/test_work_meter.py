"""Tests of the measurement of real processes."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from agent.executor.processes.work_meter import Work, WorkMeter
from recovery_kits.sdk.workload import Workload


def test_cpu_time_counts_for_application_but_not_for_stop_command() -> None:
    meter = WorkMeter()
    pids = [os.getpid(), 1 << 23]  # No process has the second PID.
    assert meter.measure(Workload(pids)) == Work()
    assert meter.measure(Workload()) == Work()
    assert meter.measure(Workload(pids)).cpu_ns > 0
    assert meter.measure(Workload(pids, command_pids=pids)).cpu_ns == 0


def test_child_of_any_thread_belongs_to_the_stop_command() -> None:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ThreadPoolExecutor(1) as pool, pool.submit(subprocess.Popen, ["cat"], 0, **pipes).result() as child:
        meter = WorkMeter()
        workload = Workload([child.pid], command_pids=[os.getpid()])
        meter.measure(workload)
        for _ in range(10):
            child.stdin.write(b"x")
            assert child.stdout.read(1) == b"x"
        assert meter.measure(workload).cpu_ns == 0


def test_data_sent_over_tcp_counts_as_output_of_its_own_process() -> None:
    script = "import socket; s = socket.socket(fileno=0); s.recv(1); s.sendall(bytes(9000)); s.recv(1)"
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), 30) as peer,
        listener.accept()[0] as connection,
        subprocess.Popen([sys.executable, "-IS", "-c", script], stdin=connection) as child,
        peer.makefile("rb") as reader,
    ):
        try:
            meter = WorkMeter()
            workload = Workload([child.pid])
            meter.measure(workload)
            peer.sendall(b"1")
            assert len(reader.read(9000)) == 9000
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)  # Only acknowledged data counts.
            assert meter.measure(workload).written_bytes == 9000
            assert meter.measure(workload).written_bytes == 0
        finally:
            child.kill()
