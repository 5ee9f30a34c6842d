"""`kage logs`: show the log of this node's Kagemusha units from the systemd journal. It needs no agent.

A node of `kage demo` has no unit, so its log file is shown instead.
"""

import os
import shutil
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

from agent.cli.ui.times import time_range
from agent.system.demo_files import LOG_FILE, POWER_SWITCH
from agent.system.systemd import journal
from agent.terminal import exits
from agent.terminal.output import print_error

DEFAULT_LINES = 100
# Without an exact name, journalctl fails if the pattern matches nothing in the journal.
_UNITS = ("--unit=kagemusha.service", "--unit=kagemusha*")


def show_logs(options: Namespace) -> int:
    """Run `kage logs`."""
    home: Path = options.socket.absolute().parent.parent
    if (home / POWER_SWITCH).is_fifo():
        return _show_demo_log(home / LOG_FILE, options)
    if shutil.which("journalctl") is None:
        print_error(
            "cannot read the agent's log, because journalctl is not installed on this host",
            "without systemd, the agent logs to its standard error; `kage events` shows the cluster's events",
        )
        return exits.REFUSED
    return _show_journal(options)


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


def _show_journal(options: Namespace) -> int:
    """Replace this process with `journalctl`, unless the entries must be put in order first."""
    start, end = time_range(options.since, options.until)
    since = None if options.since is None else start
    until = None if options.until is None else end
    output = journal.JSON if options.json else journal.TEXT
    has_range = since is not None or until is not None
    if has_range and options.limit and not options.follow:
        argv = journal.build_command(_UNITS, output=output, since=since, until=until, newest=options.limit)
        done = subprocess.run(argv, stdout=subprocess.PIPE, check=False)
        sys.stdout.write(journal.restore_order(done.stdout.decode(errors="replace")))
        return done.returncode
    lines = options.limit or ("all" if has_range else DEFAULT_LINES)
    selection = (*_UNITS, f"--lines={lines}", *(["--follow"] if options.follow else []))
    argv = journal.build_command(selection, output=output, since=since, until=until)
    return os.execv(argv[0], argv)  # noqa: S606
