"""The short-lived process that suspends a wrapper, either to change its table or to hold its requests."""

import json
import os
import select
import signal
import sys
from contextlib import suppress
from pathlib import Path

from agent.system.processes.memory import protect_from_memory_pressure
from recovery_kits.mirror.fine import mapper, table
from recovery_kits.mirror.server.identity import set_process_name

PROCESS_NAME = "kage-pages"
_ROOT_CGROUPS = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd")


def main(wrapper: str, request: str) -> None:
    """Execute `request`, a JSON object from wrappers.py. On failure, print the reason and exit with 1."""
    set_process_name(PROCESS_NAME)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    for root in _ROOT_CGROUPS:
        with suppress(OSError), Path(root, "cgroup.procs").open("r+b", buffering=0) as members:
            members.write(b"0")
    protect_from_memory_pressure()
    fields = json.loads(request)
    try:
        # The open wrapper keeps the leg from being used in another way until this process has exited.
        with open(mapper.node(wrapper), "rb", buffering=0):  # noqa: PTH123
            if "hold_s" in fields:
                _hold(wrapper, fields["hold_s"])
                return
            hot, slot = frozenset(fields["hot"]), table.Slot(*fields["slot"])
            header = table.Header(fields["header_page"], bytes.fromhex(fields["header"]))
            with table.open_device(fields["leg"]) as leg:
                table.place(wrapper, leg, hot, slot, header=header, reads=fields["reads"])
    except OSError as error:
        sys.exit(str(error))


def _hold(wrapper: str, limit_s: float) -> None:
    """Suspend the wrapper until the agent closes the socket on standard input, for at most `limit_s`."""
    try:
        mapper.suspend(wrapper)
        os.write(0, b".")
        select.select([0], [], [], limit_s)
    finally:
        mapper.resume(wrapper)
