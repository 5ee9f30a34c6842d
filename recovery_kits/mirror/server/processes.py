"""Finds the disk server processes on this host by their command lines, and kills them reliably.

Invariants:
- Processes are identified from /proc, never from a pid file, so a reused pid is not mistaken for a server.
- A process of another user is never treated as one of this agent's servers, whatever its command line.
- A process is signalled through a pidfd, and is identified again after the pidfd has been opened.
- An exiting process has lost its command line but may still write, so it is attributed to every export.
- A process in the middle of an exec has no command line yet. It is inspected again, because it may belong to
  another export.

Releases 0.1.0 and 0.2.0 serve each connection with nbdkit. Such a server outlives every upgrade, and could
write to a promoted disk, so it is recognised as well.
"""

import asyncio
import json
import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from agent.system import syscalls
from agent.system.processes import procfs
from recovery_kits.linux.processes import PYTHON_FLAGS, user_of
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.server.identity import CONNECTION_NAME, LISTENER_NAME, recorded_client

LISTENER = Path(__file__).with_name("listener.py")
_NBDKIT, _NBDKIT_PID_FILE = "nbdkit", "pid-"  # the name of the pid file ends with the client's address
_SCAN_TIMEOUT_S = 10.0  # Scanning /proc normally takes milliseconds.
_EXEC_TIMEOUT_S, _EXEC_POLL_INTERVAL_S = (
    1.0,
    0.001,
)  # An exec finishes at once, unless the program is read from a slow disk.


@dataclass(frozen=True)
class ServerProcess:
    """One process of a disk server: either the listener, or a connection process that serves one client."""

    pid: int
    directory: Path | None  # The export's runtime directory, or None if the process is exiting.
    export_json: str | None = None  # The export's JSON from the command line. None unless this is a listener.
    is_current: bool = False  # the process is a listener of this installation, not of an earlier release
    client: str = ""  # The client's address, for a connection process. The first release does not record it.


async def find_server_processes(directory: Path) -> list[ServerProcess]:
    """Return the processes of the disk server whose runtime directory is `directory`. Raises NbdError.

    Exiting server processes are always included, because their directory cannot be determined.
    """
    try:
        async with asyncio.timeout(_SCAN_TIMEOUT_S):
            processes = await asyncio.to_thread(_scan)
    except TimeoutError:
        raise NbdError(CONNECTION_NAME, f"cannot scan /proc within {_SCAN_TIMEOUT_S:g} s") from None
    return [process for process in processes if process.directory in {directory, None}]


def listening_addresses(name: str, port: int) -> set[str]:
    """Return the addresses on which a disk server for the export `name` listens on `port`. Blocks on /proc.

    The listener may have any runtime directory, and may belong to root as well as to this user.
    """
    addresses = set[str]()
    for pid in procfs.list_pids():
        process = _identify(pid)
        if process is None or process.export_json is None or user_of(pid) not in {0, os.getuid()}:
            continue
        with suppress(ValueError, KeyError, TypeError):  # the command line holds no export
            export = json.loads(process.export_json)
            if (export["name"], export["port"]) == (name, port):
                addresses.update(export["listen"])
    return addresses


def client_turnover(listener: ServerProcess) -> int:
    """Return a counter that grows each time the listener accepts a client after an earlier one.

    The counter is the number of minor page faults of the listener's reaped children (cminflt in
    proc_pid_stat(5)). The listener reaps the previous connection process when the next client arrives. Raises
    OSError.
    """
    return procfs.read_stat(listener.pid).child_faults


async def kill(processes: Iterable[ServerProcess], *, timeout_s: float) -> None:
    """Send SIGKILL to the server processes and wait until they have exited.

    Raises NbdError if a process still exists after `timeout_s`.
    """
    dying = dict[int, ServerProcess]()
    try:
        for process in processes:
            with suppress(ProcessLookupError):
                pidfd = syscalls.pidfd_open(process.pid)
                dying[pidfd] = process
                # Otherwise the process has exited, and its pid may be reused.
                if _identify_own(process.pid) == process:
                    syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
                else:
                    os.close(pidfd)
                    del dying[pidfd]
        deadline = asyncio.get_running_loop().time() + timeout_s
        for pidfd, process in dying.items():
            try:
                async with asyncio.timeout_at(deadline):
                    await _wait_for_exit(pidfd)
            except TimeoutError:
                raise NbdError(CONNECTION_NAME, _describe_stuck(process.pid, timeout_s)) from None
    finally:
        for pidfd in dying:
            os.close(pidfd)


async def _wait_for_exit(pidfd: int) -> None:
    """Wait until all threads of a process have exited, which makes its pidfd readable."""
    loop, exited = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(pidfd, exited.set)
    try:
        await exited.wait()
    finally:
        loop.remove_reader(pidfd)


def _scan() -> list[ServerProcess]:
    pids = procfs.list_pids()
    deadline = time.monotonic() + _EXEC_TIMEOUT_S
    return [process for pid in pids if (process := _identify_after_exec(pid, deadline)) is not None]


def _identify_after_exec(pid: int, deadline: float) -> ServerProcess | None:
    """Identify a server process, waiting until `deadline` for an exec in progress to finish.

    A process whose exec has not finished by then is reported as exiting.
    """
    process = _identify_own(pid)
    while (
        process is not None
        and process.directory is None
        and _runs_nbdkit(pid)
        and time.monotonic() < deadline
    ):
        time.sleep(_EXEC_POLL_INTERVAL_S)
        process = _identify_own(pid)
    return process


def _identify_own(pid: int) -> ServerProcess | None:
    """Identify a server process of this user. Return None for any other process, or if it has exited."""
    process = _identify(pid)
    return process if process is not None and user_of(pid) == os.getuid() else None


def _identify(pid: int) -> ServerProcess | None:
    """Identify a server process of any user by its command line and name.

    Return None for any other process.
    """
    try:
        argv = procfs.read_command_line(pid)
        if not argv:
            stat = procfs.read_stat(pid)
            is_exiting = stat.name in {CONNECTION_NAME, _NBDKIT} and not stat.is_dead
            return ServerProcess(pid, None) if is_exiting or _runs_nbdkit(pid) else None
    except OSError:  # The process has just exited.
        return None
    match argv:
        case [_, *flags, script, directory, text] if (*flags, Path(script).name) == (
            *PYTHON_FLAGS,
            LISTENER.name,
        ):
            return _classify(pid, Path(script), Path(directory), text)
        case [program, "-s", "-P", file, *_] if Path(program).name == _NBDKIT:
            return ServerProcess(
                pid, Path(file).parent, client=Path(file).name.partition(_NBDKIT_PID_FILE)[2]
            )
    return None


def _classify(pid: int, script: Path, directory: Path, text: str) -> ServerProcess | None:
    """Distinguish a listener from its forked connection process, which has the same command line."""
    try:
        name = procfs.read_stat(pid).name
    except OSError:  # the process has just exited
        return None
    if name == CONNECTION_NAME:
        return ServerProcess(pid, directory, client=recorded_client(directory))
    return ServerProcess(pid, directory, text, is_current=(name, script) == (LISTENER_NAME, LISTENER))


def _runs_nbdkit(pid: int) -> bool:
    """Return whether the process's executable is nbdkit.

    The link /proc/PID/exe is set early in an exec and disappears when the process starts to exit.
    """
    try:
        return Path(procfs.read_link(pid, "exe")).name == _NBDKIT
    except OSError:
        return False


def _describe_stuck(pid: int, timeout_s: float) -> str:
    """Return the error text for a process that has not exited after SIGKILL."""
    state = "unknown"
    with suppress(OSError):
        state = procfs.read_stat(pid).state
    return (
        f"process {pid} has not exited {timeout_s:g} s after it was killed; "
        f"its state is {state} (state D means that it is waiting for a device)"
    )
