"""Tests of the measurement of real processes."""

from __future__ import annotations

import os

from agent.executor.work_meter import Work, WorkMeter
from recovery_kits.sdk.workload import Workload


def test_cpu_time_counts_for_application_but_not_for_stop_command() -> None:
    meter = WorkMeter()
    pids = [os.getpid(), 1 << 23]  # No process has the second PID.
    assert meter.measure(Workload(pids)) == Work()
    assert meter.measure(Workload()) == Work()
    assert meter.measure(Workload(pids)).cpu_ns > 0
    assert meter.measure(Workload(pids, command_pids=pids)).cpu_ns == 0
