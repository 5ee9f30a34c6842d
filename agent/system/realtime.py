"""Memory locking and real-time scheduling, which keep heartbeats on time when the host is overloaded.

Both need privileges that the service has but a test may lack. A setting that is not permitted is reported to
the caller.
"""

from __future__ import annotations

import ctypes
import logging
import os

# From linux/mman.h. MCL_ONFAULT locks only the pages that are touched, not every mapped page.
_MCL_CURRENT, _MCL_FUTURE, _MCL_ONFAULT = 1, 2, 4

_RESET_ON_FORK = os.SCHED_RESET_ON_FORK  # Child processes and new threads start at normal priority.

_log = logging.getLogger(__name__)


def enable_realtime() -> list[str]:
    """Lock the process's memory and switch to real-time scheduling. Return the settings that were not
    permitted.
    """
    refused = []
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mlockall(_MCL_CURRENT | _MCL_FUTURE | _MCL_ONFAULT) != 0:
        refused.append(f"locked memory ({os.strerror(ctypes.get_errno())})")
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
