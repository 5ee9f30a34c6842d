"""The processes that serve a leg on this machine, known by their command lines, and their certain end.

Invariants:
- a process is what /proc says it is now, never what a file remembers: no recycled pid is believed;
- one of another user's is none, whatever it calls itself;
- only what was looked at is signalled: a pidfd is taken first, the look comes after;
- a process that is ending has lost its command line, and may still write: it counts as anybody's;
- one that is being executed has none yet, and is looked at again: it may be another leg's.

Earlier releases serve each connection with nbdkit. Their servers keep running after an upgrade, so they are
recognised as well.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from recovery_kits.linux.processes import FLAGS, user_of
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.server.identity import CONNECTION_NAME, LISTENER_NAME, recorded_client

LISTENER = Path(__file__).with_name("listener.py")
_NBDKIT, _NBDKIT_PID_FILE = "nbdkit", "pid-"  # the name of the pid file ends with the client's address
_PROC = Path("/proc")
_LOOK_S = 10.0  # for reading /proc; it takes milliseconds
_EXEC_S, _EXEC_PAUSE_S = 1.0, 0.001  # an exec is through at once, unless its program is read from a slow disk


@dataclass(frozen=True)
class Serving:
    """A listener, or a client's server."""

    pid: int
    directory: Path | None  # of its export; None: nothing tells, it is ending
    listens: str | None = None  # the text of the export, where it is a listener
    is_current: bool = False  # the process is a listener of this installation, not of an earlier release
    client: str = ""  # the address that a client's server serves; "": the first release's doesn't tell


async def serving(directory: Path) -> list[Serving]:
    """Those of that directory. Raises NbdError."""
    try:
        async with asyncio.timeout(_LOOK_S):
            found = await asyncio.to_thread(_everything)
    except TimeoutError:
        raise NbdError(CONNECTION_NAME, f"/proc can't be read within {_LOOK_S:g} s") from None
    return [each for each in found if each.directory in {directory, None}]


def listening_addresses(name: str, port: int) -> set[str]:
    """Return the addresses on which a listener of the export `name` has `port`. Blocks.

    The listener may have any runtime directory, and may belong to root as well as to this user.
    """
    addresses = set[str]()
    for pid in _pids():
        found = _read(pid)
        if found is None or found.listens is None or user_of(_PROC / str(pid)) not in {0, os.getuid()}:
            continue
        with suppress(ValueError, KeyError, TypeError):  # the command line holds no export
            export = json.loads(found.listens)
            if (export["name"], export["port"]) == (name, port):
                addresses.update(export["listen"])
    return addresses


def clients_before(listener: Serving) -> int:
    """A number that grows when a client comes after another one has gone; raises OSError.

    The page faults of its ended servers, cminflt in proc_pid_stat(5): it reaps each one for the next.
    """
    stat = (_PROC / str(listener.pid) / "stat").read_text(errors="replace")
    return int(stat.rpartition(")")[2].split()[8])


async def kill(processes: Iterable[Serving], *, limit_s: float) -> None:
    """Kill these, and return when they are gone. Raises NbdError when one isn't after `limit_s`."""
    dying = dict[int, Serving]()
    try:
        for each in processes:
            with suppress(ProcessLookupError):
                pidfd = os.pidfd_open(each.pid)
                dying[pidfd] = each
                if _look(each.pid) == each:  # else the pid is somebody else's by now, or nobody's
                    signal.pidfd_send_signal(pidfd, signal.SIGKILL)
                else:
                    os.close(pidfd)
                    del dying[pidfd]
        until = asyncio.get_running_loop().time() + limit_s
        for pidfd, each in dying.items():
            try:
                async with asyncio.timeout_at(until):
                    await _gone(pidfd)
            except TimeoutError:
                raise NbdError(CONNECTION_NAME, _stuck(each.pid, limit_s)) from None
    finally:
        for pidfd in dying:
            os.close(pidfd)


async def _gone(pidfd: int) -> None:
    """Wait until no thread of that process is left; a pidfd is readable then."""
    loop, gone = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(pidfd, gone.set)
    try:
        await gone.wait()
    finally:
        loop.remove_reader(pidfd)


def _pids() -> list[int]:
    return [int(entry.name) for entry in _PROC.iterdir() if entry.name.isdecimal()]


def _everything() -> list[Serving]:
    pids = _pids()
    until = time.monotonic() + _EXEC_S
    return [found for pid in pids if (found := _settled(pid, until)) is not None]


def _settled(pid: int, until: float) -> Serving | None:
    """What this process is, when an exec that is under way is through; a stuck one counts as ending."""
    found = _look(pid)
    while found is not None and found.directory is None and _executes(pid) and time.monotonic() < until:
        time.sleep(_EXEC_PAUSE_S)
        found = _look(pid)
    return found


def _look(pid: int) -> Serving | None:
    """What this process is; None when it is something else, or has ended."""
    found = _read(pid)
    return found if found is not None and user_of(_PROC / str(pid)) == os.getuid() else None


def _read(pid: int) -> Serving | None:
    """The same by its own words, whoever's it is."""
    try:
        argv = os.fsdecode((_PROC / str(pid) / "cmdline").read_bytes()).split("\0")[:-1]
        if not argv:
            name, state = _stat(pid)
            ends = name in {CONNECTION_NAME, _NBDKIT} and state not in "ZX"
            return Serving(pid, None) if ends or _executes(pid) else None
    except OSError:  # it has just ended
        return None
    match argv:
        case [_, *flags, script, directory, text] if (*flags, Path(script).name) == (*FLAGS, LISTENER.name):
            return _classify(pid, Path(script), Path(directory), text)
        case [program, "-s", "-P", file, *_] if Path(program).name == _NBDKIT:
            return Serving(pid, Path(file).parent, client=Path(file).name.partition(_NBDKIT_PID_FILE)[2])
    return None


def _classify(pid: int, script: Path, directory: Path, text: str) -> Serving | None:
    """Tell a listener from the connection process that it has forked."""
    try:
        name, _ = _stat(pid)
    except OSError:  # the process has just exited
        return None
    if name == CONNECTION_NAME:
        return Serving(pid, directory, client=recorded_client(directory))
    return Serving(pid, directory, text, is_current=(name, script) == (LISTENER_NAME, LISTENER))


def _executes(pid: int) -> bool:
    """Whether its program is the server's. From an exec's first step on, until it ends: then it has none."""
    try:
        return (_PROC / str(pid) / "exe").readlink().name == _NBDKIT
    except OSError:
        return False


def _stat(pid: int) -> tuple[str, str]:
    """Its name and its state; proc_pid_stat(5)."""
    stat = (_PROC / str(pid) / "stat").read_text(errors="replace")
    name, _, fields = stat.partition("(")[2].rpartition(")")
    return name, fields.split()[0]


def _stuck(pid: int, limit_s: float) -> str:
    """Why a killed process isn't gone."""
    state = "unknown"
    with suppress(OSError):
        state = _stat(pid)[1]
    return (
        f"process {pid} was killed and isn't gone after {limit_s:g} s; "
        f"its state: {state} (D waits for a device)"
    )
