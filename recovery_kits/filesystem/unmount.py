"""Unmounting of a filesystem, including killing its users and verifying that its device is released.

Every access to the filesystem or the device runs in a subprocess, which can be abandoned if the disk hangs.
"""

import asyncio
import os
import re
import signal
import sys
import time
from pathlib import Path

from recovery_kits.contract import CommandFailed, Tools
from recovery_kits.filesystem.holders import SPARED
from recovery_kits.filesystem.mounts import read_mounts, top_mount
from recovery_kits.sdk.bystanders import Bystander
from recovery_kits.sdk.output import read_output

_RETRY_INTERVAL_S = 0.1
_HOLDER_LINE = re.compile(r"^(\d+)\t(.*)\t(.*)\t(.*)$", re.MULTILINE)
_IMPORT_ROOT = str(Path(__file__).parents[2])  # Lets the subprocess import this package from a source tree.
_EXCLUSIVE_OPEN_SCRIPT = """
import os, sys
try:
    os.close(os.open(sys.argv[1], os.O_RDONLY | os.O_EXCL))
except FileNotFoundError:
    pass
except OSError as problem:
    sys.exit(problem.strerror)
"""


class MountBusyError(Exception):
    """Raised if a filesystem cannot be unmounted. The message includes the error of the last attempt."""


async def unmount(
    mount_point: str, tools: Tools, *, signals: tuple[signal.Signals, ...], grace_s: float
) -> None:
    """Unmount the topmost mount on `mount_point`, signaling the processes that keep it busy.

    Each of `signals` is sent in turn, followed by retries for `grace_s` seconds. Raises MountBusyError if the
    filesystem is still mounted after that.
    """
    problem = await _try_unmount(mount_point, tools, force=False)
    for number in signals:
        if problem is None:
            return
        await _signal_holders(number, mount_point, tools)
        deadline = time.monotonic() + grace_s
        while (problem := await _try_unmount(mount_point, tools, force=number == signal.SIGKILL)) is not None:
            if time.monotonic() > deadline:
                break
            await asyncio.sleep(_RETRY_INTERVAL_S)
    if problem is not None:
        holders = await _signal_holders(None, mount_point, tools)
        held_by = (
            ", ".join(holders)
            or "no process; check for a swap file, a loop device or an NFS export on the filesystem"
        )
        raise MountBusyError(f"{mount_point} is busy ({problem}); held by {held_by}")


async def lazy_unmount(mount_point: str, tools: Tools) -> None:
    """Detach a busy mount with `umount --lazy`. Raises MountBusyError if the command fails.

    Processes can still write to the filesystem afterwards, so the caller must verify with
    `device_busy_reason` that the device has been released.
    """
    try:
        await tools.run("umount", "--lazy", "--", mount_point, log=tools.log)
    except (CommandFailed, OSError) as problem:
        raise MountBusyError(str(problem)) from problem


async def device_busy_reason(device: str, tools: Tools, *, grace_s: float) -> str:
    """Wait up to `grace_s` seconds for a block device to be free. Return "" if it is, otherwise the error.

    The test is an exclusive open, which fails while the device is mounted in any mount namespace; see O_EXCL
    in open(2). A device that does not exist counts as free.
    """
    deadline = time.monotonic() + grace_s
    while True:
        try:
            await tools.run(sys.executable, "-I", "-S", "-c", _EXCLUSIVE_OPEN_SCRIPT, device)
        except (CommandFailed, OSError) as problem:
            reason = _error_text(problem)
            if time.monotonic() > deadline:
                return reason
            await asyncio.sleep(_RETRY_INTERVAL_S)
        else:
            return ""


async def _try_unmount(mount_point: str, tools: Tools, *, force: bool) -> str | None:
    """Run umount(8) once. Return None if the topmost mount is gone afterwards, otherwise the error text."""
    top = top_mount(read_mounts(), mount_point)
    if top is None:
        return None
    try:
        await tools.run("umount", *(["--force"] if force else []), "--", mount_point)
    except (CommandFailed, OSError) as problem:
        if top_mount(read_mounts(), mount_point) != top:
            return None  # Another process unmounted the filesystem first.
        return _error_text(problem)
    return None


async def _signal_holders(number: signal.Signals | None, mount_point: str, tools: Tools) -> list[str]:
    """Send a signal to the processes that use a mount, and return them as "PID NAME USAGE" strings.

    If `number` is None, only list the processes.
    """
    program = "recovery_kits.filesystem.holders"
    try:
        printed = await read_output(
            tools.run,
            sys.executable,
            "-m",
            program,
            str(int(number or 0)),
            mount_point,
            str(os.getpid()),
            env={"PYTHONPATH": _IMPORT_ROOT},
        )
    except (CommandFailed, OSError) as problem:
        tools.log(f"cannot determine which processes use {mount_point}: {problem}")
        return []
    holders = list[str]()
    signalled = list[Bystander]()
    for pid, name, user, usage in _HOLDER_LINE.findall(printed):
        holder = f"{pid} {name} {usage}"
        holders.append(holder)
        if number is not None and not usage.endswith(SPARED):
            tools.log(f"sent {number.name} to process {holder}, which keeps {mount_point} busy")
            signalled.append(Bystander(int(pid), name, user))
    tools.planned_stops.report_terminated(tools.tag, signalled)
    return holders


def _error_text(problem: CommandFailed | OSError) -> str:
    """Return the output of a failed command, or the exception's text if there is no output."""
    return (problem.output.strip() if isinstance(problem, CommandFailed) else "") or str(problem)
