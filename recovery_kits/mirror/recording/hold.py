"""A write hold: a lease during which the array has no write in flight, and new writes wait.

Invariants:
- A separate process, the guard, starts and ends each hold. It ends the hold when the holder exits or the
  time limit passes. The holder ends the hold if the guard is killed.
- A hold can expire at any time, so the holder must confirm it after the work that depends on it.
"""

from __future__ import annotations

import errno
import os
import select
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from agent.system.memory import protect_from_memory_pressure
from recovery_kits.mirror.recording.controls import MdControls
from recovery_kits.mirror.server.identity import set_process_name

PROCESS_NAME = "kage-hold"
TOGGLE = b"."  # The holder sends this to start and to end a hold, and the guard echoes it afterwards.


def guard(sock: socket.socket, md: MdControls, limit_s: float) -> None:
    """Serve the holder on `sock` until it exits or exceeds `limit_s`. Raises OSError."""
    while sock.recv(1):
        try:
            md.hold_writes()
            sock.sendall(TOGGLE)
            if not select.select([sock], [], [], limit_s)[0] or not sock.recv(1):
                return
        finally:
            md.release_writes()
        sock.sendall(TOGGLE)


def confirm(md: MdControls) -> None:
    """Raise OSError if the current hold has expired."""
    if not md.are_writes_held():
        raise OSError(errno.ETIMEDOUT, "the application's writes could not be held any longer")


class Holder:
    """The blocking client of a guard. The process must have one thread when it creates this object."""

    def __init__(
        self,
        md: MdControls,
        limit_s: float,
        private: socket.socket,
        at_exit: Callable[[], None] | None = None,
    ) -> None:
        """Fork the guard, which closes its copy of `private`, and calls `at_exit` after this process."""
        self._md = md
        self._sock, theirs = socket.socketpair()
        if not os.fork():
            try:
                private.close()
                self._sock.close()
                set_process_name(PROCESS_NAME)
                protect_from_memory_pressure()
                with suppress(OSError):
                    guard(theirs, md, limit_s)
                with suppress(OSError):
                    theirs.shutdown(socket.SHUT_WR)
                    while theirs.recv(1):
                        pass
                if at_exit is not None:
                    at_exit()
            finally:
                os._exit(0)
        theirs.close()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Hold writes during the block. Raise OSError unless the hold has lasted throughout."""
        try:
            self._toggle()
            yield
            confirm(self._md)
            self._toggle()
        finally:
            self._md.release_writes()

    def _toggle(self) -> None:
        self._sock.sendall(TOGGLE)
        if not self._sock.recv(1):
            raise OSError(errno.ETIMEDOUT, "the process that holds the application's writes has exited")
