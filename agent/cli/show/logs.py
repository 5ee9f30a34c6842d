"""`kage logs`: show the log of this node's Kagemusha units from the systemd journal. It needs no agent.

A node of `kage demo` has no unit, so its log file is shown instead.
"""

from __future__ import annotations

import os
import shutil
from argparse import Namespace
from pathlib import Path

from agent.cli.ui.times import time_range
from agent.system.demo_files import LOG_FILE, POWER_SWITCH
from agent.terminal import exits
from agent.terminal.output import print_error

DEFAULT_LINES = 100


def show_logs(options: Namespace) -> int:
    """Run `kage logs`: replace this process with `journalctl`, which then handles signals and the output."""
    home: Path = options.socket.absolute().parent.parent
    if (home / POWER_SWITCH).is_fifo():
        return _show_demo_log(home / LOG_FILE, options)
    program = shutil.which("journalctl")
    if program is None:
        print_error(
            "cannot read the agent's log, because journalctl is not installed on this host",
            "without systemd, the agent logs to its standard error; `kage events` shows the cluster's events",
        )
        return exits.REFUSED
    return os.execv(program, [program, *_journalctl_arguments(options)])  # noqa: S606 (no shell is wanted)


def _show_demo_log(file: Path, options: Namespace) -> int:
    """Replace this process with `tail` on the log file of a demo node."""
    if options.json or options.since is not None or options.until is not None:
        print_error(
            "--json, --since and --until need the systemd journal, which the demo does not use",
            f"omit them, or read {file}",
        )
        return exits.USAGE
    if (program := shutil.which("tail")) is None:
        print_error("cannot show the agent's log, because tail is not installed on this host", f"read {file}")
        return exits.REFUSED
    follow = ["-f"] if options.follow else []
    return os.execv(program, [program, "-n", str(options.limit or DEFAULT_LINES), *follow, str(file)])  # noqa: S606


def _journalctl_arguments(options: Namespace) -> list[str]:
    """Return the arguments of `journalctl` that correspond to the options of `kage logs`."""
    since, until = time_range(options.since, options.until)
    has_range = options.since is not None or options.until is not None
    lines = options.limit or ("all" if has_range else DEFAULT_LINES)
    return [
        # Without an exact name, journalctl fails if the pattern matches nothing in the journal.
        *("--unit=kagemusha.service", "--unit=kagemusha*", "--no-pager", f"--lines={lines}"),
        f"--output={'json' if options.json else 'short-iso-precise'}",
        *([] if options.since is None else [f"--since=@{since:.0f}"]),
        *([] if options.until is None else [f"--until=@{until:.0f}"]),
        *(["--follow"] if options.follow else []),
    ]
