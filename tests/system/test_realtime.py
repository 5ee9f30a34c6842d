"""Tests of real-time scheduling and memory locking, where they are permitted, and of the boot-time clock."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agent.system.clock import boot_id, boottime_ms

pytestmark = pytest.mark.slow

ENABLE_REALTIME_PROGRAM = """
import os, subprocess
from agent.system.processes.realtime import enable_realtime
refused = enable_realtime()
locked = next(line for line in open("/proc/self/status") if line.startswith("VmLck")).split()[1]
child = subprocess.run(["chrt", "-p", "0"], capture_output=True, text=True).stdout
print(os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK == os.SCHED_RR, int(locked) > 0, "OTHER" in child)
print("; ".join(refused))
"""


def test_realtime_settings_are_applied_or_reported_and_not_inherited() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", ENABLE_REALTIME_PROGRAM],
        capture_output=True,
        text=True,
        timeout=20,
        check=True,
    )
    what, refused = ended.stdout.splitlines()
    real_time, locked, plain_child = (word == "True" for word in what.split())
    assert real_time != ("real-time priority" in refused)
    assert locked != ("locked memory" in refused)
    assert plain_child


THREAD_PRIORITY_PROGRAM = """
import os, subprocess, threading
from agent.system.processes.realtime import enable_realtime, raise_thread_priority

def policy():
    return os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK

def see():
    before = policy()
    raise_thread_priority()
    child = subprocess.run(["chrt", "-p", "0"], capture_output=True, text=True).stdout
    print(before, policy(), "OTHER" in child)

def in_thread():
    thread = threading.Thread(target=see)
    thread.start()
    thread.join()

in_thread()
refused = enable_realtime()
in_thread()
print("real-time priority" in "; ".join(refused))
"""


def test_thread_gets_realtime_priority_of_loop_but_children_do_not() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", THREAD_PRIORITY_PROGRAM],
        capture_output=True,
        text=True,
        timeout=20,
        check=True,
    )
    before, after, refused = ended.stdout.splitlines()
    plain = f"{os.SCHED_OTHER} {os.SCHED_OTHER} True"
    assert before == plain
    assert after == (plain if refused == "True" else f"{os.SCHED_OTHER} {os.SCHED_RR} True")


def test_boottime_matches_kernel_uptime_and_is_monotonic() -> None:
    uptime_ms = float(Path("/proc/uptime").read_text().split()[0]) * 1_000
    first = boottime_ms()
    assert abs(first - uptime_ms) < 60_000
    assert boottime_ms() >= first
    assert boot_id() == boot_id()
    assert len(boot_id()) == 36


AGENT_THREADS_PROGRAM = """
import asyncio, os
from agent.fencing.watchdog import Watchdog
from agent.system.processes import command
from agent.system.processes.realtime import enable_realtime
from agent.system.threads import STARTER, start_thread

enable_realtime()
with STARTER.running():
    feeder = Watchdog(None, (2, 1), int)._thread
    assert feeder.submit(os.sched_getscheduler, 0).result() == os.sched_getscheduler(0)
    assert start_thread("worker", lambda: os.sched_getparam(0)).result().sched_priority == 0
    assert "SCHED_RR" not in asyncio.run(command.run(("chrt", "-p", "0"), "", 60)).output
"""


NICENESS_PROGRAM = """
import asyncio, os, subprocess
from agent.system.processes import command
from agent.system.processes.realtime import enable_realtime
from agent.system.threads import STARTER, start_thread

normal = max(0, os.nice(0))
enable_realtime()
with STARTER.running():
    assert 0 <= int(start_thread("worker", lambda: subprocess.check_output("nice")).result()) <= normal
    assert 0 <= int(asyncio.run(command.run(("nice",), "", 60)).output) <= normal
"""


def test_children_do_not_inherit_niceness_of_worker_threads() -> None:
    subprocess.run([sys.executable, "-c", NICENESS_PROGRAM], timeout=120, check=True)


def test_watchdog_feeder_has_priority_of_loop_but_workers_and_commands_do_not() -> None:
    subprocess.run([sys.executable, "-c", AGENT_THREADS_PROGRAM], timeout=120, check=True)
