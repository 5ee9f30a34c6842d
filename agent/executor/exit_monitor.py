"""Applications that are killed: the kernel tells it at once, and a check says what that means.

The kernel's process connector tells of each process that ends (linux/cn_proc.h). A filter in the kernel lets
through those that a signal has ended, so that a busy machine costs nothing.

Keeps:
- a death decides nothing: it has its resource checked now instead of at its next turn;
- only what nobody asks for politely counts. After a TERM, or an end by itself, a script may be restarting the
  application, and a repair would come in its way: that is found by the next regular check;
- what the kernel doesn't tell (in a container, without CAP_NET_ADMIN) is found by the next regular check too.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import socket
import struct
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from agent.core.ids import Tag
from recovery_kits.contract import Kit

_CONNECTOR, _PROCESSES = 11, 1  # NETLINK_CONNECTOR; CN_IDX_PROC, which is CN_VAL_PROC and the group as well
_LISTEN, _IGNORE = 1, 2  # PROC_CN_MCAST_…
_EXIT = 0x8000_0000  # PROC_EVENT_EXIT
_HEADERS = struct.Struct("=IHHII IIIIHH")  # struct nlmsghdr, struct cn_msg
_WHAT, _PID, _TGID, _CODE = 36, 52, 56, 60  # where struct proc_event has them in a message
_NUMBER = struct.Struct("=I")
_REQUESTS = {1, 2, 3, 13, 14, 15}  # HUP, INT, QUIT, PIPE, ALRM, TERM: an end that was asked for
_MESSAGES_AT_ONCE = 64
_REAPED_WITHIN_S, _LOOK_S = 1.0, 0.01

_log = logging.getLogger(__name__)


def processes_of(tag: Tag, kit: Kit[Any]) -> Collection[int]:
    """Those that its kit names now."""
    try:
        return kit.processes()
    except Exception as error:  # noqa: BLE001 (somebody else's code runs here: anything may come out)
        _log.warning("%s: its kit can't list its processes: %r", tag, error)
        return ()


class ExitMonitor:
    """Knows the processes of each resource's application, and says when one of them is killed."""

    def __init__(self, kits: Callable[[], Mapping[Tag, Kit[Any]]], killed: Callable[[Tag], None]) -> None:
        self._kits, self._killed = kits, killed
        self._known: dict[Tag, Collection[int]] = {}
        self._socket: socket.socket | None = None

    def open(self) -> None:
        """Listen, if this kernel tells."""
        try:
            self._socket = _connected()
        except OSError as error:
            _log.info("an application that is killed is noticed at its next check: %s", error.strerror)
            return
        asyncio.get_running_loop().add_reader(self._socket, self._hear, self._socket)

    def close(self) -> None:
        """Listen no more."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            with suppress(OSError):
                _ask(self._socket, _IGNORE)  # else an older kernel goes on telling nobody
            self._socket.close()
            self._socket = None

    def look(self, tag: Tag) -> None:
        """An action has ended: its application may have other processes."""
        if self._socket is not None and (kit := self._kits().get(tag)) is not None:
            self._known[tag] = processes_of(tag, kit)

    def _hear(self, told: socket.socket) -> None:
        for _ in range(_MESSAGES_AT_ONCE):
            try:
                message = told.recv(1_024)
            except BlockingIOError:
                return
            except OSError:  # there were more than it holds
                continue
            if len(message) > _CODE and message[_CODE] & 0x7F not in _REQUESTS:
                (pid,) = _NUMBER.unpack_from(message, _PID)
                for tag in [tag for tag, processes in self._known.items() if pid in processes]:
                    self._tell(tag, pid, time.monotonic() + _REAPED_WITHIN_S)

    def _tell(self, tag: Tag, pid: int, until: float) -> None:
        """Once its parent has taken notice: a check that signals it would find it alive before."""
        if self._socket is None:
            return
        if time.monotonic() < until and Path(f"/proc/{pid}").exists():
            asyncio.get_running_loop().call_later(_LOOK_S, self._tell, tag, pid, until)
        else:
            self._killed(tag)


def _connected() -> socket.socket:
    """Raises OSError where it isn't permitted, or the kernel has no such thing."""
    made = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, _CONNECTOR)
    try:
        _filter(made)
        made.bind((0, _PROCESSES))
        _ask(made, _LISTEN)
    except OSError:
        made.close()
        raise
    return made


def _ask(made: socket.socket, what: int) -> None:
    body = _NUMBER.pack(what)
    length = _HEADERS.size + len(body)
    made.send(_HEADERS.pack(length, 3, 0, 0, os.getpid(), _PROCESSES, _PROCESSES, 0, 0, len(body), 0) + body)


def _filter(made: socket.socket) -> None:
    """Let through only whole processes that a signal ends. It reads numbers in the order of networks."""
    load, load_byte, both, copy = 0x20, 0x30, 0x54, 0x07  # ld [k], ldb [k], and #k, tax
    equal, equal_x, give = 0x15, 0x1D, 0x06  # jeq #k, jeq x, ret #k
    program = (
        (load, 0, 0, _WHAT),
        (equal, 0, 7, socket.htonl(_EXIT)),
        (load, 0, 0, _PID),
        (copy, 0, 0, 0),
        (load, 0, 0, _TGID),
        (equal_x, 0, 3, 0),  # one of its threads
        (load_byte, 0, 0, _CODE),
        (both, 0, 0, 0x7F),
        (equal, 0, 1, 0),  # it ended by itself
        (give, 0, 0, 0),
        (give, 0, 0, 0xFFFF),
    )
    code = b"".join(struct.pack("=HBBI", *each) for each in program)
    memory = ctypes.create_string_buffer(code, len(code))
    place = struct.pack("@HP", len(program), ctypes.addressof(memory))
    made.setsockopt(socket.SOL_SOCKET, 26, place)  # SO_ATTACH_FILTER
