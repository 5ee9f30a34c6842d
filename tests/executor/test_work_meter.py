"""Tests of the measurement of real processes."""

from __future__ import annotations

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

from agent.executor.work_meter import Work, WorkMeter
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
