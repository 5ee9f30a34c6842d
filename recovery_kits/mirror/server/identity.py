"""The process names and the client file by which the agent identifies a disk server's processes.

A connection process is a fork of the listener, so both have the same command line. They differ in their
process name, /proc/PID/comm, which a process keeps while it exits and waits for outstanding disk I/O.
"""

import ctypes
from contextlib import suppress
from pathlib import Path

LISTENER_NAME, CONNECTION_NAME = "kage-nbd-listen", "kage-nbd"
_CLIENT_FILE = "client"
_PR_SET_NAME = 15  # linux/prctl.h


def set_process_name(name: str) -> None:
    """Set the name of the calling process. The kernel keeps at most 15 characters."""
    ctypes.CDLL(None).prctl(_PR_SET_NAME, name.encode())


def record_client(directory: Path, address: str) -> None:
    """Write the address of the client that is about to be served to the disk server's directory.

    If the write fails, for example on a full disk, the address stays unknown.
    """
    with suppress(OSError):
        (directory / _CLIENT_FILE).unlink(missing_ok=True)
        new = directory / f"{_CLIENT_FILE}.new"
        new.write_text(address)
        new.replace(directory / _CLIENT_FILE)


def recorded_client(directory: Path) -> str:
    """Return the address of the disk server's latest client, or "" if it is unknown."""
    try:
        return (directory / _CLIENT_FILE).read_text()
    except OSError:
        return ""
