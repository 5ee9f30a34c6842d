"""`kage support`: collect this node's reports, logs and configuration into a support bundle, without secrets.

Invariants:
- The command finishes shortly after `COLLECT_TIMEOUT_S`, even if a source of data hangs.
- Every file that could not be collected is listed with the reason.
- All collected text passes through `agent.cli.show.redaction` before it enters the bundle.
- No program is run that lists the command lines of processes or the options of mounts.
- Without `--include-output`, the bundle has nothing that an application, a script or a check has printed.
"""

import asyncio
import os
import platform
import shutil
import socket
import time
from argparse import Namespace
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from subprocess import DEVNULL
from typing import BinaryIO

from agent import version
from agent.api.reports import SupportReport
from agent.cli.show.redaction import make_redactor, redact_file
from agent.cli.show.withheld_output import find_log_start, withhold_output
from agent.config.load import MAX_BYTES
from agent.reconfig.active import SavedConfigDamagedError, read_saved_config
from agent.storage.journal import FILE_BYTES, MAX_FILES
from agent.storage.notice_log import EVENTS_FILE
from agent.system import syscalls, withholding
from agent.system.blocking import BlockingRunner, shielded
from agent.system.files.atomic_file import create_file
from agent.system.processes.child import Child
from agent.system.processes.programs import KAGE_COMMAND
from agent.system.processes.spawner import Lane, spawn
from agent.system.sizes import format_bytes
from agent.system.systemd.journal import TEXT, build_command, restore_order
from agent.system.text import one_line
from agent.terminal import exits
from agent.terminal.archive import pack
from agent.terminal.output import ProgressLine, print_error, print_json, print_line

COLLECT_TIMEOUT_S = 45.0  # Applies to each file of the bundle; the files are collected concurrently.
MAX_FILE_BYTES = 2 * FILE_BYTES  # Applies to each file of the bundle; a longer file is truncated.
REPORTS: Mapping[str, tuple[str, ...]] = {  # Arguments of `kage`, by file name in the bundle.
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
_LOG_ENTRIES = 20_000
_KERNEL_ENTRIES = 5_000
# The other units run applications, or commands that quote them. A script can log in the agent's unit too.
_OWN_LOG = (
    *("--unit=kagemusha.service", "--unit=kagemusha-console.service"),
    *("--identifier=kagemusha", "--identifier=kage", "--identifier=systemd"),
)
PROGRAMS: Mapping[str, tuple[str, ...]] = {  # System commands, by file name in the bundle.
    "services.txt": (
        *("systemctl", "--no-pager", "show", "kagemusha*"),
        "--property=Id,UnitFileState,ActiveState,SubState,Result,StatusText,StateChangeTimestamp",
        "--property=MainPID,NRestarts,MemoryCurrent,TasksCurrent",
    ),
    "addresses.txt": ("ip", "address"),
    "routes.txt": ("ip", "route", "show", "table", "all"),
    "mounts.txt": ("findmnt", "--output=TARGET,SOURCE,FSTYPE,VFS-OPTIONS"),
    "disks.txt": ("lsblk", "--output=NAME,SIZE,TYPE,FSTYPE,MOUNTPOINTS"),
    "space.txt": ("df", "--human-readable", "--local"),
}

# Kill each child process when this process exits, and limit the child's output to the size that is kept.
_LAUNCHER = ("setpriv", "--pdeathsig", "KILL", "--", "prlimit", f"--fsize={MAX_FILE_BYTES}", "--")

Collector = Callable[[], Awaitable[str]]


class _CollectionError(Exception):
    """A file of the support bundle cannot be collected. The message gives the reason."""


def make_bundle(options: Namespace) -> int:
    """Run `kage support`: collect the data concurrently, redact secrets, and write the bundle atomically."""
    name = f"kagemusha-{socket.gethostname().partition('.')[0]}-{time.strftime('%Y%m%d-%H%M%S')}"
    file: Path = options.file or Path(f"{name}.tar.gz")
    # Check this first, because collecting the data can take a minute.
    if file.exists() or not os.access(file.absolute().parent, os.W_OK):
        print_error(
            f"cannot create {file}: it already exists, or its directory is not writable",
            "specify a different file: kage support FILE",
        )
        return exits.REFUSED
    with ProgressLine(enabled=not options.json) as progress:
        progress.update("collecting agent, host and AWS data; this may take a minute")
        parts, missing, redact = asyncio.run(_collect_all(options))
    texts = {}
    for file_name, text in parts.items():
        try:
            shown = text if options.include_output else withhold_output(file_name, text)
            texts[file_name] = redact_file(file_name, shown, redact)
        except ValueError, RecursionError:
            missing[file_name] = "it is not valid TOML, so its secrets cannot be masked; see check.txt"
    missing = {file_name: redact(reason) for file_name, reason in missing.items()}
    texts["README.txt"] = _readme(texts, missing, include_output=options.include_output)
    bundle = pack({f"{name}/{part}": text.encode() for part, text in texts.items()})
    create_file(file, bundle)
    report = SupportReport(file=str(file), bytes=len(bundle), parts=sorted(texts), lacks=missing)
    if options.json:
        print_json(report)
    else:
        print_line(_summary(report, include_output=options.include_output))
    return exits.OK


async def _collect_all(options: Namespace) -> tuple[dict[str, str], dict[str, str], Callable[[str], str]]:
    """Collect all files of the support bundle concurrently.

    Return the collected texts by file name, the reasons for the missing files, and the redactor for both.
    """
    disk = BlockingRunner("the disk", timeout_s=COLLECT_TIMEOUT_S, max_pending=2 * MAX_FILES)
    withheld = "" if options.include_output else "output"
    collectors = dict(_collectors(options, disk, withheld))
    results = await asyncio.gather(*(_collect(collect) for collect in collectors.values()))
    parts = {name: text for name, (text, error) in zip(collectors, results, strict=True) if not error}
    missing = {name: error for name, (_, error) in zip(collectors, results, strict=True) if error}
    configurations = [text for name, text in parts.items() if name.endswith(".toml")]
    return parts, missing, await disk.run(partial(make_redactor, configurations, options.state_dir))


async def _collect(collector: Collector) -> tuple[str, str]:
    """Run one collector with a timeout, and return (text, "") on success or ("", reason) on failure."""
    try:
        async with asyncio.timeout(COLLECT_TIMEOUT_S):
            return await collector(), ""
    except _CollectionError as error:
        return "", str(error)
    except TimeoutError:
        return "", f"timed out after {COLLECT_TIMEOUT_S:g} s"
    except OSError as error:
        return "", ": ".join(str(part) for part in (error.filename, error.strerror or error) if part)


def _collectors(options: Namespace, disk: BlockingRunner, withheld: str) -> Iterator[tuple[str, Collector]]:
    """Yield the name of each file of the support bundle, with the function that collects its content."""
    state: Path = options.state_dir
    yield "versions.txt", partial(disk.run, _versions)
    yield "cluster.toml", partial(disk.run, partial(_read, options.config, MAX_BYTES))
    yield "cluster-accepted.toml", partial(disk.run, partial(_stored_config, state))
    for number in range(MAX_FILES):
        journal = state / "journal" / f"journal-{number}.jsonl"
        if number == 0 or os.access(journal, os.F_OK):
            yield journal.name, partial(disk.run, partial(_read, journal, MAX_FILE_BYTES))
    path_options = ("--config", str(options.config.absolute()), "--socket", str(options.socket.absolute()))
    for name, arguments in REPORTS.items():
        yield name, partial(_capture_output, *KAGE_COMMAND, *arguments, *path_options, withheld=withheld)
    yield "log.txt", partial(_capture_log, options, disk)
    yield "log-kernel.txt", partial(_capture_journal, ["--dmesg"], _KERNEL_ENTRIES)
    for name, program in PROGRAMS.items():
        yield name, partial(_capture_output, *program)


async def _capture_log(options: Namespace, disk: BlockingRunner) -> str:
    """Return the log of the product's units, or only the part in which all output is marked as such."""
    if options.include_output:
        return await _capture_journal(["--unit=kagemusha*"], _LOG_ENTRIES)
    since = await disk.run(partial(find_log_start, options.state_dir / EVENTS_FILE))
    if since is None:
        raise _CollectionError(
            "a node has run a release that does not mark output in the log; use --include-output"
        )
    return await _capture_journal(_OWN_LOG, _LOG_ENTRIES, since)


async def _capture_journal(selection: Sequence[str], newest: int, since: float | None = None) -> str:
    """Return the newest entries that `selection` matches, oldest first."""
    if shutil.which("journalctl") is None:
        raise _CollectionError("journalctl is not installed")
    argv = build_command(("--quiet", *selection), output=TEXT, since=since, newest=newest)
    return restore_order(await _capture_output(*argv))


async def _capture_output(*argv: str, withheld: str = "") -> str:
    """Run a program and return its stdout followed by its stderr.

    The exit code is ignored, because `kage doctor`, for example, exits with an error when it finds problems.
    Raises `_CollectionError` if the program is not installed or prints nothing to stdout.
    """
    if shutil.which(argv[0]) is None:
        raise _CollectionError(f"{argv[0]} is not installed")
    environment = {**os.environ, "COLUMNS": "160", "LC_ALL": "C.UTF-8", withholding.VARIABLE: withheld}
    with _memory_file() as out, _memory_file() as err:
        files = (DEVNULL, out.fileno(), err.fileno())
        child = await spawn(
            Lane.COMMANDS, lambda execute: execute((*_LAUNCHER, *argv), environment, files), Child.discard
        )
        try:
            await shielded(child.exited)
        finally:
            await child.discard()  # This also kills any descendants that it left running.
        output, errors = (
            os.pread(stream.fileno(), MAX_FILE_BYTES, 0).decode(errors="replace") for stream in (out, err)
        )
    if not output.strip():
        reason = one_line(errors.strip().partition("\n")[0]).removeprefix("kage: ")
        raise _CollectionError(reason or "the command produced no output")
    return output + errors


def _memory_file() -> BinaryIO:
    """Create an anonymous in-memory file, which works even if the disk is full."""
    return open(syscalls.memfd_create("kage-support"), "w+b")  # noqa: PTH123 (opens a file descriptor)


def _read(path: Path, max_bytes: int) -> str:
    with path.open("rb") as file:
        return file.read(max_bytes).decode(errors="replace")


def _stored_config(state_dir: Path) -> str:
    """Return the text of the stored configuration, which the agent uses when it starts."""
    try:
        stored = read_saved_config(state_dir)
    except SavedConfigDamagedError as error:
        raise _CollectionError(str(error)) from error
    if stored is None:
        raise _CollectionError("the agent on this node has not stored a configuration yet")
    return stored.text


def _versions() -> str:
    release = platform.freedesktop_os_release().get("PRETTY_NAME", "")
    return f"kage {version()}\npython {platform.python_version()}\n{platform.platform()}\n{release}\n"


def _readme(texts: Mapping[str, str], missing: Mapping[str, str], *, include_output: bool) -> str:
    now = time.strftime("%Y-%m-%d %H:%M:%S %z")
    lines = [f"Created by `kage support` {version()} on {socket.gethostname()} at {now}."]
    lines += [_describe_output(include_output=include_output), "", *sorted(texts)]
    if missing:
        lines += ["", "Not collected:", *(f"{name}: {reason}" for name, reason in missing.items())]
    return "\n".join(lines) + "\n"


def _describe_output(*, include_output: bool) -> str:
    if include_output:
        return "It has the output of applications, scripts and checks, which may contain any secret."
    return "It omits the output of applications, scripts and checks, which `kage events` shows."


def _summary(report: SupportReport, *, include_output: bool) -> str:
    reasons: dict[str, list[str]] = {}
    for name, reason in report.lacks.items():
        reasons.setdefault(reason, []).append(name)
    lines = [f"Wrote {report.file} ({format_bytes(report.bytes)}). Secrets and free-form values were masked."]
    lines.append(_describe_output(include_output=include_output))
    lines += [f"Could not collect {', '.join(names)}: {reason}" for reason, names in reasons.items()]
    return "\n".join(lines)
