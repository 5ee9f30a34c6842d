"""Measure the frequency of the host's time stamp counter (TSC), which is the clock source of emulated guests.

Unless it is given the frequency, a guest kernel calibrates the TSC within a few milliseconds during boot. If
the host preempts QEMU at that moment, the guest's clock can run at the wrong rate until it is powered off.
"""

import ctypes
import functools
import mmap
import time
from collections.abc import Callable

_READ = bytes.fromhex("0f31 48c1e220 4809d0 c3")  # rdtsc; shl rdx, 32; or rax, rdx; ret
_SAMPLE_INTERVAL_S = 0.1
_TRIES = 100


@functools.cache
def khz() -> int:
    """Return the frequency of the host's time stamp counter in kHz."""
    with mmap.mmap(-1, len(_READ), prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC) as code:
        code.write(_READ)
        read = ctypes.CFUNCTYPE(ctypes.c_uint64)(ctypes.addressof(ctypes.c_char.from_buffer(code)))
        ticks_before, ns_before = _sample_clocks(read)
        time.sleep(_SAMPLE_INTERVAL_S)
        ticks, ns = _sample_clocks(read)
    return round((ticks - ticks_before) * 1e6 / (ns - ns_before))


def _sample_clocks(read: Callable[[], int]) -> tuple[int, int]:
    """Return a simultaneous reading of the TSC and the monotonic clock, from the least interrupted of many
    tries.
    """
    tries = [(read(), time.monotonic_ns(), read()) for _ in range(_TRIES)]
    ticks, ns, _ = min(tries, key=lambda sample: sample[2] - sample[0])
    return ticks, ns
