"""`kage support`: one file for somebody who helps, with what this node can tell and without its secrets.

Keeps: it ends soon after `WITHIN_S`, whatever hangs; what it couldn't get is named with the reason; no text
gets in but through `agent.cli.show.redaction`.
"""

from __future__ import annotations

import asyncio
import os
import platform
import shutil
import signal
import socket
import sys
import time
from argparse import Namespace
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from subprocess import DEVNULL
from typing import BinaryIO

from agent import version
from agent.api.reports import SupportReport
from agent.cli import exits
from agent.cli.common.archive import pack
from agent.cli.show.redaction import hider
from agent.cli.ui.terminal import ProgressLine, complain, print_json, say
from agent.cli.ui.units import show_bytes
from agent.config.load import MAX_BYTES
from agent.reconfig.active import KeptDamaged, read_kept
from agent.storage.journal import FILE_BYTES, KEPT
from agent.system.atomic_file import create_file
from agent.system.blocking import Blocking
from agent.system.child import Child
from agent.system.text import one_line

WITHIN_S = 45.0  # each part; they are got side by side
LARGEST_BYTES = 2 * FILE_BYTES  # each part: of more, its beginning
REPORTS: Mapping[str, tuple[str, ...]] = {  # of this program
    "status.txt": ("status",),
    "status.json": ("status", "--json"),
    "nodes.txt": ("nodes",),
    "events.txt": ("events", "--limit", "1000"),
    "events.json": ("events", "--limit", "1000", "--json"),
    "timeline.txt": ("timeline", "--last", "20"),
    "mirrors.json": ("mirror", "status", "--json"),
    "metrics.txt": ("metrics",),
    "ready.txt": ("ready",),
    "config-in-force.toml": ("config", "show"),
    "config-history.txt": ("config", "history"),
    "check.txt": ("check",),
    "doctor.txt": ("doctor",),
}
PROGRAMS: Mapping[str, tuple[str, ...]] = {  # of the system
    "log.txt": (
        *("journalctl", "--no-pager", "--quiet", "--output=short-iso-precise", "--lines=20000"),
        "--unit=kagemusha*",
    ),
    "log-kernel.txt": (
        *("journalctl", "--no-pager", "--quiet", "--output=short-iso-precise", "--lines=5000", "--dmesg"),
    ),
    "services.txt": ("systemctl", "--no-pager", "--full", "--lines=0", "status", "kagemusha*"),
    "addresses.txt": ("ip", "address"),
    "routes.txt": ("ip", "route", "show", "table", "all"),
    "mounts.txt": ("findmnt",),
    "disks.txt": ("lsblk", "--output=NAME,SIZE,TYPE,FSTYPE,MOUNTPOINTS"),
    "space.txt": ("df", "--human-readable", "--local"),
}

# Nothing outlives this program or prints more than is kept.
_LAUNCHER = ("setpriv", "--pdeathsig", "KILL", "--", "prlimit", f"--fsize={LARGEST_BYTES}", "--")

Get = Callable[[], Awaitable[str]]


class _Lacks(Exception):
    """A part can't be had; says why."""


def make_bundle(options: Namespace) -> int:
    """Get everything side by side, hide the secrets, write it whole."""
    name = f"kagemusha-{socket.gethostname().partition('.')[0]}-{time.strftime('%Y%m%d-%H%M%S')}"
    file: Path = options.file or Path(f"{name}.tar.gz")
    if file.exists() or not os.access(file.absolute().parent, os.W_OK):  # told before a minute is spent
        complain(f"{file} exists already, or can't be made there", "name another file: kage support FILE")
        return exits.REFUSED
    with ProgressLine(wanted=not options.json) as progress:
        progress.tell("asking the agent, the machine and the account; this may take a minute")
        parts, lacks, hide = asyncio.run(_get_all(options))
    texts = {each: hide(text) for each, text in parts.items()}
    lacks = {each: hide(why) for each, why in lacks.items()}
    texts["README.txt"] = _contents(texts, lacks)
    bundle = pack({f"{name}/{part}": text.encode() for part, text in texts.items()})
    create_file(file, bundle)
    report = SupportReport(file=str(file), bytes=len(bundle), parts=sorted(texts), lacks=lacks)
    if options.json:
        print_json(report)
    else:
        say(_text(report))
    return exits.OK


async def _get_all(options: Namespace) -> tuple[dict[str, str], dict[str, str], Callable[[str], str]]:
    """What could be had by its name in the bundle, why the rest couldn't, and what hides secrets in both."""
    disk = Blocking("the disk", limit_s=WITHIN_S, most=2 * KEPT)
    wanted = dict(_all(options, disk))
    got = await asyncio.gather(*(_bounded(get) for get in wanted.values()))
    parts = {name: text for name, (text, why) in zip(wanted, got, strict=True) if not why}
    lacks = {name: why for name, (_, why) in zip(wanted, got, strict=True) if why}
    configurations = [text for name, text in parts.items() if name.endswith(".toml")]
    return parts, lacks, await disk.do(partial(hider, configurations))


async def _bounded(get: Get) -> tuple[str, str]:
    """The text, or why there is none."""
    try:
        async with asyncio.timeout(WITHIN_S):
            return await get(), ""
    except _Lacks as error:
        return "", str(error)
    except TimeoutError:
        return "", f"took longer than {WITHIN_S:g} s"
    except OSError as error:
        return "", ": ".join(str(part) for part in (error.filename, error.strerror or error) if part)


def _all(options: Namespace, disk: Blocking) -> Iterator[tuple[str, Get]]:
    """Each part's name and how it is got."""
    state: Path = options.state_dir
    yield "versions.txt", partial(disk.do, _versions)
    yield "cluster.toml", partial(disk.do, partial(_read, options.config, MAX_BYTES))
    yield "cluster-accepted.toml", partial(disk.do, partial(_accepted, state))
    for number in range(KEPT):
        journal = state / "journal" / f"journal-{number}.jsonl"
        if number == 0 or os.access(journal, os.F_OK):
            yield journal.name, partial(disk.do, partial(_read, journal, LARGEST_BYTES))
    python = (sys.executable, *(["-I"] if sys.flags.isolated else []), "-m", "agent.cli.main")
    places = ("--config", str(options.config.absolute()), "--socket", str(options.socket.absolute()))
    for name, verb in REPORTS.items():
        yield name, partial(_printed, *python, *verb, *places)
    for name, program in PROGRAMS.items():
        yield name, partial(_printed, *program)


async def _printed(*argv: str) -> str:
    """What a program prints. It may fail, as `kage doctor` does where it finds something."""
    if shutil.which(argv[0]) is None:
        raise _Lacks(f"{argv[0]} isn't installed")
    environment = {**os.environ, "COLUMNS": "160", "LC_ALL": "C.UTF-8"}
    with _memory() as out, _memory() as err:
        child = Child(
            (*_LAUNCHER, *argv), environment, stdin=DEVNULL, stdout=out.fileno(), stderr=err.fileno()
        )
        try:
            await child.exited
        finally:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)  # what it left behind, too
            child.leave_behind()
        printed, complaints = (
            os.pread(each.fileno(), LARGEST_BYTES, 0).decode(errors="replace") for each in (out, err)
        )
    if not printed.strip():
        why = one_line(complaints.strip().partition("\n")[0]).removeprefix("kage: ")
        raise _Lacks(why or "there is nothing to show")
    return printed + complaints


def _memory() -> BinaryIO:
    """A file that needs no disk, which may be what is full."""
    return open(os.memfd_create("kage-support"), "w+b")  # noqa: PTH123 (a descriptor)


def _read(path: Path, most: int) -> str:
    with path.open("rb") as file:
        return file.read(most).decode(errors="replace")


def _accepted(state_dir: Path) -> str:
    """The configuration that an agent would start with."""
    try:
        kept = read_kept(state_dir)
    except KeptDamaged as error:
        raise _Lacks(str(error)) from error
    if kept is None:
        raise _Lacks("no agent has accepted one here yet")
    return kept.text


def _versions() -> str:
    release = platform.freedesktop_os_release().get("PRETTY_NAME", "")
    return f"kage {version()}\npython {platform.python_version()}\n{platform.platform()}\n{release}\n"


def _contents(texts: Mapping[str, str], lacks: Mapping[str, str]) -> str:
    made = time.strftime("%Y-%m-%d %H:%M:%S %z")
    lines = [f"Made by `kage support` {version()} on {socket.gethostname()} at {made}.", "", *sorted(texts)]
    if lacks:
        lines += ["", "What is missing:", *(f"{name}: {why}" for name, why in lacks.items())]
    return "\n".join(lines) + "\n"


def _text(report: SupportReport) -> str:
    reasons: dict[str, list[str]] = {}
    for name, why in report.lacks.items():
        reasons.setdefault(why, []).append(name)
    lines = [f"{report.file}: {show_bytes(report.bytes)}; secrets that were recognised are hidden in it"]
    lines += [f"without {', '.join(names)}: {why}" for why, names in reasons.items()]
    return "\n".join(lines)
