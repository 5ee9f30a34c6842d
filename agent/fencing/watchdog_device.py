"""Low-level access to a Linux watchdog device. See linux/watchdog.h and
Documentation/watchdog/watchdog-api.rst.

Opening the device starts its timer, and every write restarts the timer. After a write that contains 'V'
(magic close), closing the device stops the timer. Every function in this module may block and may raise
OSError.
"""

import errno
import fcntl
import os
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

# These use the generic ioctl encoding (x86, ARM): direction << 30 | size << 16 | 'W' << 8 | number.
WDIOC_GETSUPPORT = 0x80285700
WDIOC_SETTIMEOUT = 0xC0045706
WDIOC_GETTIMEOUT = 0x80045707
WDIOF_MAGICCLOSE = 0x0100
WDIOF_ALARMONLY = 0x0400
INFO = struct.Struct("=II32s")  # Options, firmware version and identity.
SECONDS = struct.Struct("=i")
KEEPALIVE, MAGIC = b"\0", b"V"


class RawDevice(Protocol):
    """An open watchdog device file."""

    def ioctl(self, request: int, argument: bytearray) -> None:
        """Perform an ioctl on the device. The kernel modifies `argument` in place."""

    def write(self, data: bytes) -> None:
        """Write to the device, which restarts the watchdog timer."""

    def close(self) -> None:
        """Close the device file."""


@dataclass(frozen=True)
class DeviceInfo:
    """The name and capabilities that a watchdog driver reports."""

    identity: str  # For example, "Software Watchdog".
    magic_close: bool  # If False, the timer stops whenever the device is closed, even if the agent dies.
    alarm_only: bool  # If True, the device does not reset the host.


class DeviceFile:
    """The `RawDevice` for a real watchdog device file. Creating an instance opens and thereby arms the
    device.
    """

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CLOEXEC)

    def ioctl(self, request: int, argument: bytearray) -> None:
        """Perform an ioctl on the device. The kernel modifies `argument` in place."""
        fcntl.ioctl(self._file, request, argument)

    def write(self, data: bytes) -> None:
        """Write to the device, which restarts the watchdog timer."""
        os.write(self._file, data)

    def close(self) -> None:
        """Close the device file."""
        os.close(self._file)


def read_info(raw: RawDevice) -> DeviceInfo:
    """Return the watchdog's name and capabilities. Raise OSError (ENOTTY) if the file is not a watchdog."""
    argument = bytearray(INFO.size)
    raw.ioctl(WDIOC_GETSUPPORT, argument)
    options, _, identity = INFO.unpack(argument)
    return DeviceInfo(
        identity=identity.partition(b"\0")[0].decode(errors="replace"),
        magic_close=bool(options & WDIOF_MAGICCLOSE),
        alarm_only=bool(options & WDIOF_ALARMONLY),
    )


def set_timeout(raw: RawDevice, seconds: int) -> int:
    """Request a watchdog timeout in seconds, and return the actual one, since the driver may round or
    refuse.
    """
    try:
        raw.ioctl(WDIOC_SETTIMEOUT, bytearray(SECONDS.pack(seconds)))
    except OSError as error:
        if error.errno not in {errno.EINVAL, errno.EOPNOTSUPP, errno.ENOTTY}:
            raise
    argument = bytearray(SECONDS.size)
    raw.ioctl(WDIOC_GETTIMEOUT, argument)
    (actual,) = SECONDS.unpack(argument)
    return int(actual)


def feed(raw: RawDevice) -> None:
    """Restart the watchdog timer."""
    raw.write(KEEPALIVE)


def close(raw: RawDevice, *, disarm: bool) -> None:
    """Close the watchdog device, and stop its timer if `disarm` is set. A `nowayout` device never stops."""
    try:
        if disarm:
            raw.write(MAGIC)
    finally:
        raw.close()
