"""A model of the kernel's watchdog device, so that no test has to open a real watchdog."""

import errno
import os
import threading
from pathlib import Path

from agent.core.ids import Instant
from agent.fencing.watchdog_device import (
    INFO,
    SECONDS,
    WDIOC_GETSUPPORT,
    WDIOC_GETTIMEOUT,
    WDIOC_SETTIMEOUT,
    WDIOF_MAGICCLOSE,
)

WDIOF_SETTIMEOUT = 0x0080


class WatchdogModel:
    """A fake watchdog device with a virtual clock, modelled on drivers/watchdog/watchdog_dev.c in Linux."""

    def __init__(
        self,
        *,
        options: int = WDIOF_MAGICCLOSE | WDIOF_SETTIMEOUT,
        shortest_s: int = 1,
        longest_s: int = 65_535,
        rounds_to_s: int = 1,
    ) -> None:
        self.now = 1_000_000
        self.options, self.shortest_s, self.longest_s = options, shortest_s, longest_s
        self.rounds_to_s = rounds_to_s
        self.timeout_s = 60
        self.fires_at: int | None = None  # The time of the reset, or None while the watchdog is disarmed.
        self.opened = self.fed = 0
        self.responsive = threading.Event()  # While this event is cleared, `open` and `write` block.
        self.responsive.set()
        self.broken = False
        self._magic = False

    def clock(self) -> Instant:
        return Instant(self.now)

    def open(self, path: Path) -> WatchdogModel:
        self.responsive.wait()
        self.opened += 1
        self._magic = False
        self._ping()
        return self

    def ioctl(self, request: int, argument: bytearray) -> None:
        if request == WDIOC_GETSUPPORT:
            argument[:] = INFO.pack(self.options, 0, b"Model Watchdog")
        elif request == WDIOC_SETTIMEOUT:
            self._set_timeout(SECONDS.unpack(argument)[0])
        else:
            assert request == WDIOC_GETTIMEOUT, hex(request)
            argument[:] = SECONDS.pack(self.timeout_s)

    def write(self, data: bytes) -> None:
        self.responsive.wait()
        if self.broken:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self._magic = b"V" in data
        self._ping()

    def close(self) -> None:
        if self._magic or not self.options & WDIOF_MAGICCLOSE:
            self.fires_at = None

    def _ping(self) -> None:
        self.fed += 1
        self.fires_at = self.now + self.timeout_s * 1_000

    def _set_timeout(self, seconds: int) -> None:
        if not self.options & WDIOF_SETTIMEOUT:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        if not self.shortest_s <= seconds <= self.longest_s:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self.timeout_s = -(-seconds // self.rounds_to_s) * self.rounds_to_s
        self._ping()
