"""The device-mapper ioctls that the wrappers need. Every function blocks, and raises OSError.

Source: the kernel's include/uapi/linux/dm-ioctl.h and Documentation/admin-guide/device-mapper/statistics.rst.
"""

import errno
import fcntl
import os
import struct
from collections.abc import Sequence
from typing import NamedTuple

CONTROL = "/dev/mapper/control"
_HEADER, _TARGET = struct.Struct("=3I3IiIIIQ128s136x"), struct.Struct("=QQiI16s")
_CREATE, _REMOVE, _SUSPEND, _STATUS, _LOAD, _TABLE, _MESSAGE = 3, 4, 6, 7, 9, 12, 14
_SUSPENDED, _WITH_TABLE, _BUFFER_FULL, _SKIP_LOCKFS, _DEFERRED = 1 << 1, 1 << 4, 1 << 8, 1 << 10, 1 << 17
_NO_UDEV_RULES = 0x4E << 16  # These flags of the udev cookie keep blkid, mdadm and LVM from the device.
_PARAMETER_BYTES, _REPLY_BYTES = 56, 64 << 10


class Segment(NamedTuple):
    """One line of a dm-linear table, in sectors. `device` is a device number."""

    start: int
    length: int
    device: int
    offset: int


class _Reply(NamedTuple):
    count_: int
    flags: int
    device: int
    content: bytes


def _call(command: int, name: str, flags: int = 0, *, content: bytes = b"", count: int = 0) -> _Reply:
    size = _HEADER.size + len(content) + _REPLY_BYTES
    header = _HEADER.pack(4, 0, 0, size, _HEADER.size, count, 0, flags, _NO_UDEV_RULES, 0, 0, name.encode())
    buffer = bytearray((header + content).ljust(size, b"\0"))
    with open(CONTROL, "rb", buffering=0) as control:  # noqa: PTH123 (a device, which tests replace)
        fcntl.ioctl(control, 0xC138FD00 | command, buffer)
    *_, end, start, count, _, flags, _, _, device, _ = _HEADER.unpack_from(buffer)
    if flags & _BUFFER_FULL:
        raise OSError(errno.ENOBUFS, f"the kernel's report on {name} is too long")
    return _Reply(count, flags, device, bytes(buffer[start:end]))


def create(name: str) -> None:
    """Create a device without a table."""
    _call(_CREATE, name)


def remove(name: str, *, when_closed: bool = False) -> None:
    """Remove a device. With `when_closed`, the kernel waits until the device's last user has closed it."""
    _call(_REMOVE, name, _DEFERRED if when_closed else 0)


def exists(name: str) -> bool:
    """Return whether there is a device called `name`."""
    try:
        _call(_STATUS, name)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return False
    return True


def node(name: str) -> str:
    """Return the path of a device that has a table."""
    number = _call(_STATUS, name).device
    path = f"/dev/dm-{os.minor(number)}"
    if os.stat(path).st_rdev != number:  # noqa: PTH116
        raise OSError(errno.ENODEV, f"{path} is not the device {name}")
    return path


def is_suspended(name: str) -> bool:
    """Return whether the device holds back all requests."""
    return bool(_call(_STATUS, name).flags & _SUSPENDED)


def suspend(name: str) -> None:
    """Hold back new requests, and wait for those in flight. A signal undoes an unfinished call."""
    _call(_SUSPEND, name, _SUSPENDED | _SKIP_LOCKFS)


def resume(name: str) -> None:
    """Activate the table that was loaded last, if any, and let requests continue."""
    _call(_SUSPEND, name, _SKIP_LOCKFS)


def load(name: str, table: Sequence[Segment]) -> None:
    """Load the table that the next `resume` activates."""
    lines = (
        _TARGET.pack(start, length, 0, _TARGET.size + _PARAMETER_BYTES, b"linear")
        + f"{os.major(device)}:{os.minor(device)} {offset}".encode().ljust(_PARAMETER_BYTES, b"\0")
        for start, length, device, offset in table
    )
    _call(_LOAD, name, content=b"".join(lines), count=len(table))


def read_table(name: str) -> list[Segment]:
    """Return the active table."""
    reply, table, position = _call(_TABLE, name, _WITH_TABLE), [], 0
    for _ in range(reply.count_):
        start, length, _, following, _ = _TARGET.unpack_from(reply.content, position)
        parameters = reply.content[position + _TARGET.size :].partition(b"\0")[0]
        major, minor, offset = map(int, parameters.replace(b":", b" ").split())
        table.append(Segment(start, length, os.makedev(major, minor), offset))
        position = following
    return table


def send_message(name: str, text: str) -> str:
    """Send a message, such as one of dm-stats, and return the response."""
    reply = _call(_MESSAGE, name, content=bytes(8) + text.encode() + b"\0")
    return reply.content.partition(b"\0")[0].decode(errors="replace")
