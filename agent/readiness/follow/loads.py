"""Finds when an application last loaded its settings, by a start or by a reload that it has accepted.

Times are in seconds since the epoch. The coroutines may raise systemd's `QUERY_ERRORS`.

Invariants:
- A reload counts only together with a test of the settings, because a program may have kept its old ones.
- A program or client is run as the user of the application's main process, which may control its files.
"""

import asyncio
import pwd
import re
import ssl
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from agent.decoding import decode_json
from agent.readiness.follow.reload_commands import tests_settings
from agent.system.files import user_paths
from agent.system.processes import procfs
from agent.system.systemd.unit_properties import parse_commands, parse_unit, show_arguments
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.linux.processes import user_of
from recovery_kits.linux.users import as_user
from recovery_kits.sdk.output import read_output
from recovery_kits.systemd.unit import query_properties, query_unit

_PROPERTIES = ("InactiveExitTimestampMonotonic", "NeedDaemonReload", "ReloadResult")
_COMMAND_START = re.compile(r" ; start_time=\[\w+ (\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC\]")
_NGINX_WORKER = "nginx: worker process"
# The server reports a setting that awaits a restart as an error, so such a change needs that restart.
_POSTGRESQL_QUERY = """
SELECT json_build_array(
    extract(epoch FROM pg_conf_load_time()),
    EXISTS (SELECT FROM pg_file_settings WHERE error IS NOT NULL)
        OR (SELECT count(*) = 0 OR count(error) > 0 FROM pg_hba_file_rules),
    (SELECT json_object_agg(name, setting) FROM pg_settings WHERE name LIKE 'ssl%'))
"""


class Instance(NamedTuple):
    """The current or, for a job, the last successful run of an application."""

    started_at: float = 0.0  # 0 if there is none
    main_pid: int = 0
    pids: Collection[int] = ()
    reloaded_at: float = 0.0  # the end of the last successful `systemctl reload`, or 0
    has_stale_unit: bool = False  # systemd has not read the current unit files.
    unit: str = ""


class Reload(NamedTuple):
    """The latest reload of an application, and the result of its configuration test."""

    at: float
    is_valid: bool = True


class _Program(NamedTuple):
    path: Path
    command: str
    user: str
    prefix: tuple[str, ...]  # runs a command as that user


async def inspect_unit(run: Run, unit: str) -> Instance:
    """Return the run of a systemd unit."""
    status = await query_unit(run, unit)
    values = await query_properties(run, unit, _PROPERTIES)
    started_s = int(values.get("InactiveExitTimestampMonotonic") or 0) / 1e6
    if not started_s or status.active not in {"active", "inactive"} or status.result not in {"", "success"}:
        return Instance()
    pids = await asyncio.to_thread(status.pids)
    offset_s = time.time() - time.monotonic()
    is_reloaded = status.reloaded_at_s and values.get("ReloadResult") == "success"
    return Instance(
        started_at=started_s + offset_s,
        main_pid=status.main_pid,
        pids=pids,
        reloaded_at=status.reloaded_at_s + offset_s if is_reloaded else 0.0,
        has_stale_unit=values.get("NeedDaemonReload") == "yes",
        unit=unit,
    )


def start_time(pid: int) -> float:
    """Return the time at which a process was created. This blocks."""
    return procfs.read_start_time(pid)


def executable_of(pid: int) -> Path:
    """Return the path of a process's program, even if an upgrade has replaced the file. This blocks."""
    return Path(procfs.resolve_link(pid, "exe").path)


async def find_reload(run: Run, instance: Instance, after: float) -> Reload | None:
    """Return the latest reload, which is tested if it is later than `after`, or None if no test is known."""
    if not instance.main_pid:
        return None
    name = (await asyncio.to_thread(executable_of, instance.main_pid)).name
    if inspect := _INSPECTORS.get(name):
        return await inspect(
            run, instance, await asyncio.to_thread(_describe_program, instance.main_pid), after
        )
    return await _find_tested_reload(run, instance, name) if instance.unit else None


async def _find_tested_reload(run: Run, instance: Instance, program: str) -> Reload | None:
    """Return the latest successful run of a unit's `ExecReload`, or None if that tests nothing."""
    arguments = show_arguments(("ExecReload", "ExecStart"), instance.unit)
    values = parse_unit(await read_output(run, "systemctl", *arguments, env={"TZ": "UTC"}))
    own = {Path(command.program).name for command in parse_commands(values, "ExecStart")} | {program}
    if not await asyncio.to_thread(tests_settings, parse_commands(values, "ExecReload"), own):
        return None
    # A unit's state also changes if its program announces a reload that a signal has caused, so the commands
    # must have run, too. systemctl shows their start in whole seconds.
    starts = [datetime.fromisoformat(text) for text in _COMMAND_START.findall(values["ExecReload"])]
    tested_at = min(starts).replace(tzinfo=UTC).timestamp() + 1 if starts else 0.0
    return Reload(min(instance.reloaded_at, tested_at))


def _describe_program(pid: int) -> _Program:
    uid = user_of(pid)
    try:
        user = pwd.getpwuid(-1 if uid is None else uid).pw_name
    except KeyError:
        raise ValueError(f"the process {pid} has exited, or its user has no name") from None
    path = executable_of(pid)
    command = " ".join(procfs.read_command_line(pid))
    return _Program(path, command, user, as_user(user))


async def _inspect_nginx(run: Run, instance: Instance, program: _Program, after: float) -> Reload:
    """Use the age of the workers, which nginx replaces only if a reload succeeds, even without systemd."""
    at = await asyncio.to_thread(_oldest_worker, instance.pids)
    options = [word for pair in re.findall(r" (-[cp]) ?(\S+)", program.command) for word in pair]
    return Reload(at, at <= after or await _passes(run, *program.prefix, str(program.path), "-tq", *options))


def _oldest_worker(pids: Collection[int]) -> float:
    times = list[float]()
    for pid in pids:
        with suppress(OSError):  # The process has exited.
            if " ".join(procfs.read_command_line(pid)).rstrip(" ") == _NGINX_WORKER:
                times.append(start_time(pid))
    return min(times, default=0.0)


async def _inspect_apache(run: Run, instance: Instance, program: _Program, after: float) -> Reload:
    at = instance.reloaded_at
    control = str(program.path.with_name("apachectl"))
    return Reload(at, at <= after or await _passes(run, *program.prefix, control, "configtest"))


async def _inspect_postgresql(run: Run, instance: Instance, program: _Program, _after: float) -> Reload:
    """Ask the server, which also knows of `pg_reload_conf()`, and parses the current files for its views."""
    data = Path(f"/proc/{instance.main_pid}/cwd")
    text = await asyncio.to_thread(
        user_paths.call_as, program.user, user_paths.read_text, data / "postmaster.pid"
    )
    lines = text.splitlines()
    port, directory = (line.strip() for line in lines[3:5])
    client = (str(program.path.with_name("psql")), "-h", directory or "localhost", "-p", port)
    options = ("-U", program.user, "-d", "postgres", "-XwAtq", f"--command={_POSTGRESQL_QUERY}")
    output = await read_output(
        run, *program.prefix, *client, *options, env={"PGOPTIONS": "-c search_path=pg_catalog"}
    )
    at, has_errors, tls = decode_json(output, type=tuple[float, bool, dict[str, str]])
    if has_errors or tls.get("ssl") != "on":
        return Reload(at, not has_errors)
    # The server only logs that it cannot load its TLS settings at a reload, but does not start with them.
    files = {name: Path(lines[1], value) for name, value in tls.items() if name.endswith("_file") and value}
    for file in files.values():
        if not await _passes(run, *program.prefix, "test", "-r", str(file)):
            return Reload(at, is_valid=False)
    return Reload(at, await asyncio.to_thread(_is_usable_tls, tls, files, program.user))


def _is_usable_tls(settings: Mapping[str, str], files: Mapping[str, Path], user: str) -> bool:
    """Repeat the tests of the TLS settings that PostgreSQL makes at its start."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        key = files["ssl_key_file"].stat()
        if not settings.get("ssl_passphrase_command"):
            context.load_cert_chain(files["ssl_cert_file"], files["ssl_key_file"], password="")
        for name in files.keys() & {"ssl_ca_file", "ssl_crl_file"}:
            context.load_verify_locations(files[name])
        if "ssl_dh_params_file" in files:
            context.load_dh_params(str(files["ssl_dh_params_file"]))
        if "ssl_ecdh_curve" in settings:
            context.set_ecdh_curve(settings["ssl_ecdh_curve"])
        context.set_ciphers(settings["ssl_ciphers"])
        forbidden_bits = {pwd.getpwnam(user).pw_uid: 0o077, 0: 0o037}[key.st_uid]
    except OSError, KeyError, ValueError:
        return False
    return not key.st_mode & forbidden_bits


async def _passes(run: Run, *test: str) -> bool:
    """Run a configuration test. Its output is discarded, because it may quote a password."""
    try:
        await run(*test)
    except CommandFailed:
        return False
    return True


_INSPECTORS: dict[str, Callable[[Run, Instance, _Program, float], Awaitable[Reload]]] = {
    "nginx": _inspect_nginx,
    "apache2": _inspect_apache,
    "httpd": _inspect_apache,
    "postgres": _inspect_postgresql,
}
