"""Memory locking and real-time scheduling, which keep heartbeats on time when the host is overloaded.

Both need privileges that the service has but a test may lack. A setting that is not permitted is reported to
the caller.
"""

import os
from contextlib import suppress

from agent.system.processes.memory import load_interpreter, lock_memory

WORKER_NICENESS = -20
# Child processes and new threads start at normal priority. Only Linux has the flag.
_RESET_ON_FORK: int = getattr(os, "SCHED_RESET_ON_FORK", 0)


def enable_realtime() -> list[str]:
    """Lock the process's memory and switch to real-time scheduling. Return the settings that were not
    permitted.
    """
    refused = []
    try:
        lock_memory()
        load_interpreter()
    except OSError as error:
        refused.append(f"locked memory ({error.strerror})")
    try:
        os.sched_setscheduler(0, os.SCHED_RR | _RESET_ON_FORK, os.sched_param(1))
    except OSError as error:
        refused.append(f"real-time priority ({error.strerror})")
    return refused


def raise_thread_priority() -> None:
    """Give the calling thread real-time priority permanently, if the event loop's thread has it.

    Use this in threads whose work affects failover decisions. It prevents priority inversion: a normal thread
    that is starved of CPU time while it holds the GIL blocks the event loop, regardless of the loop's
    priority.
    """
    if _is_loop_realtime():
        os.sched_setscheduler(0, os.SCHED_RR | _RESET_ON_FORK, os.sched_param(1))


def share_thread_priority() -> None:
    """Give the event loop's priority to the calling thread and to the threads that it starts."""
    if _is_loop_realtime():
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))


def set_worker_priority() -> None:
    """Give the calling thread the highest priority below real time, if the event loop has real-time priority.

    The loop preempts such a thread, but a crowd of normal tasks cannot starve it while it holds the GIL.
    """
    if _is_loop_realtime():
        with suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, 0, WORKER_NICENESS)  # On Linux, this affects only the thread.
        os.sched_setscheduler(0, os.SCHED_OTHER | _RESET_ON_FORK, os.sched_param(0))


def _is_loop_realtime() -> bool:
    main_thread = os.getpid()  # The thread whose ID equals the PID runs the event loop.
    return bool(_RESET_ON_FORK) and os.sched_getscheduler(main_thread) == os.SCHED_RR | _RESET_ON_FORK
