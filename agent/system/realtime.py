"""Memory locking and real-time scheduling, which keep heartbeats on time when the host is overloaded.

Both need privileges that the service has but a test may lack. A setting that is not permitted is reported to
the caller.
"""

from __future__ import annotations

import logging
import os

from agent.system.memory import lock_memory

_RESET_ON_FORK = os.SCHED_RESET_ON_FORK  # Child processes and new threads start at normal priority.

_log = logging.getLogger(__name__)


def enable_realtime() -> list[str]:
    """Lock the process's memory and switch to real-time scheduling. Return the settings that were not
    permitted.
    """
    refused = []
    try:
        lock_memory()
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
    main_thread = os.getpid()  # The thread whose ID equals the PID runs the event loop.
    if os.sched_getscheduler(main_thread) == os.SCHED_RR | _RESET_ON_FORK:
        os.sched_setscheduler(0, os.SCHED_RR | _RESET_ON_FORK, os.sched_param(1))
