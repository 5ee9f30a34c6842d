"""How quickly this processor's time stamp counter runs, which is the clock of every emulated guest.

A kernel that isn't told measures it while it boots, within some milliseconds. If the host lets QEMU wait just
then, the guest's clock can be wrong until it is switched off.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import time
from collections.abc import Callable

_READ = bytes.fromhex("0f31 48c1e220 4809d0 c3")  # rdtsc; shl rdx, 32; or rax, rdx; ret
_APART_S = 0.1
_TRIES = 100


@functools.cache
def khz() -> int:
    """Its ticks in a millisecond."""
    with mmap.mmap(-1, len(_READ), prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC) as code:
        code.write(_READ)
        read = ctypes.CFUNCTYPE(ctypes.c_uint64)(ctypes.addressof(ctypes.c_char.from_buffer(code)))
        ticks_before, ns_before = _at_once(read)
        time.sleep(_APART_S)
        ticks, ns = _at_once(read)
    return round((ticks - ticks_before) * 1e6 / (ns - ns_before))


def _at_once(read: Callable[[], int]) -> tuple[int, int]:
    """The counter and the time, of the try that was interrupted least."""
    tries = [(read(), time.monotonic_ns(), read()) for _ in range(_TRIES)]
    ticks, ns, _ = min(tries, key=lambda each: each[2] - each[0])
    return ticks, ns
