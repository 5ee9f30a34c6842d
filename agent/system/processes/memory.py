"""Process memory settings: core dumps, protection against memory pressure, and releasing freed memory."""

import ctypes
import os
import re
import resource
from contextlib import suppress
from pathlib import Path

from agent.system.processes import procfs

_PR_SET_DUMPABLE, _PR_SET_IO_FLUSHER = 4, 57  # From linux/prctl.h.
# From linux/mman.h. MCL_ONFAULT locks only the pages that are touched, not every mapped page.
_MCL_CURRENT, _MCL_FUTURE, _MCL_ONFAULT = 1, 2, 4
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # From malloc.h.
_INTERPRETER_MAPPING = re.compile(r".*/(?:[^/]*python|libc\.so|ld-linux)[^/]*")
_LARGE_BYTES = 272 * 1024  # Above the 256 KiB that asyncio allocates and frees for each socket read.


def disable_core_dumps() -> None:
    """Disable core dumps of this process. Programs that it executes are not affected."""
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0)


def lock_memory() -> None:
    """Keep every page that this process touches in RAM. A child does not inherit this. Raises OSError."""
    _call_libc("mlockall", _MCL_CURRENT | _MCL_FUTURE | _MCL_ONFAULT)


def load_interpreter() -> None:
    """Read all of the interpreter, its extension modules and the C library into locked memory.

    `lock_memory` covers only the pages that have been used, so a rare code path could wait for the disk.
    """
    for mapping in procfs.read_mappings("self"):
        if mapping.permissions.startswith("r-") and _INTERPRETER_MAPPING.fullmatch(mapping.target):
            with suppress(OSError):  # The pages are then read when they are first used.
                _call_libc("mlock", mapping.start, mapping.end - mapping.start)


def protect_from_memory_pressure() -> list[str]:
    """Protect a process on which a block device's writes depend, and return the settings that were refused.

    The kernel frees memory by writing dirty pages, so such a process must not be killed or paged out, and its
    own allocations must not wait for writeback (PR_SET_IO_FLUSHER in prctl(2)). The process must bound its
    memory use. The settings need CAP_SYS_RESOURCE.
    """
    settings = {
        "protection from the OOM killer": lambda: Path("/proc/self/oom_score_adj").write_bytes(b"-1000"),
        "the I/O flusher state": lambda: _call_libc("prctl", _PR_SET_IO_FLUSHER, 1, 0, 0, 0),
        "locked memory": _lock_memory_without_limit,
    }
    refused = []
    for name, apply in settings.items():
        try:
            apply()
        except (OSError, ValueError) as error:  # setrlimit reports a missing privilege as ValueError.
            refused.append(f"{name} ({error})")
    return refused


def _lock_memory_without_limit() -> None:
    """Lock the memory only if no limit applies, because an allocation beyond the limit would fail."""
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    lock_memory()


def _call_libc(name: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*map(ctypes.c_ulong, arguments)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def tune_malloc() -> None:
    """Configure malloc to return each large block to the operating system as soon as it is freed.

    By default, glibc raises its mmap threshold to the largest block that was ever freed, and retains smaller
    blocks. The memory that the agent needs once to parse an AWS service model would then occupy 8 MB
    permanently. Source: mallopt(3).
    """
    mallopt = ctypes.CDLL(None).mallopt
    mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
    # Otherwise, the heap would grow and shrink with each socket read.
    mallopt(_M_TRIM_THRESHOLD, 2 * _LARGE_BYTES)
