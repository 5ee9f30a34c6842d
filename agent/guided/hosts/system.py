"""Runs programs on the local host, and queries and changes its systemd units. The functions block."""

import asyncio
import os
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from agent.api.requests.hosts import HostError, UnitState
from agent.system.files import user_paths
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from agent.system.systemd.unit_properties import parse_unit, parse_units, show_arguments
from recovery_kits.sdk.results import last_lines
from recovery_kits.systemd import guard
from recovery_kits.systemd.unit import query_unit

TIMEOUT_S = 3_600.0  # A large database can take this long to shut down, or to be flushed to disk.
MAX_ACCOUNTS = 1_000  # Of each kind.
MAX_UNITS = 2_000
ENABLED = frozenset({"enabled", "enabled-runtime"})
POSTGRESQL_CONFIGS = Path("/etc/postgresql")
_UNIT_DIRECTORIES = {"/etc/systemd/system", "/lib/systemd/system", "/usr/lib/systemd/system"}
_DEBIAN_POSTGRESQL = re.compile(r"postgresql@([^-]+)-(.+)\.service")
_START_MODE = re.compile(r"^[ \t]*(auto|manual)\b", re.MULTILINE)
# These services run on most hosts, and are unlikely to be the application that the operator looks for.
_INFRASTRUCTURE = re.compile(
    r"kagemusha|systemd-|user@|(serial-|console-|container-)?getty|(snap\.)?amazon-ssm-agent"
    r"|(auditd|chronyd?|crond?|dbus-broker|irqbalance|polkit|rsyslog|unattended-upgrades)\.service"
)
_PROPERTIES = (
    "Id",
    "LoadState",
    "ActiveState",
    "UnitFileState",
    "FragmentPath",
    "SourcePath",
    "MainPID",
    "TriggeredBy",
    "PartOf",
)


def run(program: str, *arguments: str) -> str:
    """Run a program and return its output. Raise HostError if it is missing, fails or times out."""
    if (path := find_program(program)) is None:
        raise HostError(f"{program} is not installed", f"{install_hint(program)}, and repeat the command")
    command = " ".join((program, *arguments))
    try:
        done = subprocess.run(
            (path, *arguments),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise HostError(f"`{command}` did not finish within {TIMEOUT_S:g} s") from error
    if done.returncode:
        raise HostError(f"`{command}` failed: {last_lines(done.stderr or done.stdout)}")
    return done.stdout


def local_accounts() -> dict[str, int]:
    """Return the IDs in /etc/passwd and /etc/group, under keys such as "user postgres" and "group mail"."""
    accounts = dict[str, int]()
    for kind, file in (("user", "/etc/passwd"), ("group", "/etc/group")):
        with suppress(FileNotFoundError):
            entries = re.findall(r"(?m)^([\w.$-]+):[^:\n]*:(\d+):", Path(file).read_text(errors="replace"))
            for name, number in entries[:MAX_ACCOUNTS]:
                accounts.setdefault(f"{kind} {name}", int(number))
    return accounts


def systemctl(*arguments: str) -> str:
    """Run systemctl without prompting for a password, and return its output."""
    return run("systemctl", "--no-ask-password", *arguments)


def show_unit(unit: str) -> dict[str, str]:
    """Return the main properties of a unit. A property that the unit lacks is an empty string."""
    return dict.fromkeys(_PROPERTIES, "") | parse_unit(systemctl(*show_arguments(_PROPERTIES, unit)))


def list_services() -> list[str]:
    """Return the installed and the loaded services that a resource could manage, or none without systemd."""
    names = set[str]()
    with suppress(HostError):
        for command in ("list-unit-files", "list-units"):  # Only the latter lists the instances of templates.
            output = systemctl(command, "--type=service", "--all", "--plain", "--no-legend")
            names.update(re.findall(r"(?m)^(\S*[^@\s]\.service) +(?!not-found|masked)\S", output))
    return sorted(name for name in names if not guard.is_system_unit(name))[:MAX_UNITS]


def list_running_services() -> list[str]:
    """Return the applications' running services, beginning with those that the operator has written."""
    units = list[dict[str, str]]()
    with suppress(HostError):
        units += parse_units(systemctl(*show_arguments(("Id", "SubState", "FragmentPath"), "*.service")))
    running = [
        unit for unit in units if unit.get("SubState") == "running" and not guard.is_system_unit(unit["Id"])
    ]
    running.sort(key=lambda unit: (not unit.get("FragmentPath", "").startswith("/etc/"), unit["Id"]))
    return [unit["Id"] for unit in running if not _INFRASTRUCTURE.match(unit["Id"])][:MAX_UNITS]


def is_running(unit: str) -> bool:
    """Return whether a unit is active, or is starting or stopping."""
    return show_unit(unit)["ActiveState"] not in {"inactive", "failed"}


def starts_at_boot(unit: str) -> bool:
    """Return whether a unit is enabled."""
    return show_unit(unit)["UnitFileState"] in ENABLED


def disable(unit: str) -> None:
    """Keep a unit from starting at boot, without stopping it."""
    before = show_unit(unit)
    file = Path(before["FragmentPath"]).resolve()
    systemctl("disable", *(["--runtime"] if before["UnitFileState"] == "enabled-runtime" else []), "--", unit)
    # `disable` also deletes the link to a unit file that is outside systemd's search path.
    if before["FragmentPath"] and show_unit(unit)["LoadState"] == "not-found":
        systemctl("link", "--", str(file))


async def run_async(*argv: str, **_: object) -> str:
    """Adapt `run` to the kits' `Run` interface, for use with `asyncio.run`."""
    return run(*argv)


def start_conf(unit: str) -> Path | None:
    """Return the file with which Debian decides whether a PostgreSQL unit starts at boot, or None."""
    match = _DEBIAN_POSTGRESQL.fullmatch(unit)
    path = POSTGRESQL_CONFIGS / match[1] / match[2] / "start.conf" if match else None
    return path if path is not None and path.exists() else None


def unit_state(unit: str) -> UnitState:
    """Return whether a unit exists, starts at boot and is running."""
    properties, start = show_unit(unit), start_conf(unit)
    enabled = properties["UnitFileState"] in ENABLED
    if start is not None:
        enabled = (
            "auto" in _START_MODE.findall(user_paths.read_text(start))
            or properties["UnitFileState"] == "enabled"
        )
    # Debian's template loads for any name, even if no such database cluster exists.
    lacks_cluster = start is None and POSTGRESQL_CONFIGS.is_dir() and _DEBIAN_POSTGRESQL.fullmatch(unit)
    return UnitState(
        exists=properties["LoadState"] == "loaded" and not lacks_cluster,
        enabled=enabled,
        guarded=bool(guard.guard_files(unit)),
        running=properties["ActiveState"] not in {"inactive", "failed"},
    )


def set_enabled(unit: str, *, enabled: bool) -> None:
    """Set whether a unit starts at boot, if systemd allows that, without starting or stopping it."""
    if unit_state(unit).enabled == enabled:
        return
    if (start := start_conf(unit)) is not None:
        with user_paths.open_file(start, writable=True) as file:  # The directory belongs to postgres.
            text = _START_MODE.sub("auto" if enabled else "manual", os.fsdecode(file.read()))
            file.seek(0)
            file.write(os.fsencode(text))
            file.truncate()
        run("sync", "--", str(start))
        systemctl("daemon-reload")
    if not enabled:
        disable(unit)
    elif start is None and _can_enable(unit):
        systemctl("enable", "--", unit)


def set_all_enabled(units: Sequence[str], *, enabled: bool) -> None:
    """Apply `set_enabled` to several units. Those with an ordinary unit file share one reload of systemd."""
    ordinary = list[str]()
    for unit in units:
        properties = show_unit(unit)
        file = Path(properties["FragmentPath"]).resolve()
        must_change = properties["UnitFileState"] == ("disabled" if enabled else "enabled")
        if must_change and str(file.parent) in _UNIT_DIRECTORIES and start_conf(unit) is None:
            ordinary.append(unit)
        else:
            set_enabled(unit, enabled=enabled)
    if ordinary:
        systemctl("enable" if enabled else "disable", "--", *ordinary)


def _can_enable(unit: str) -> bool:
    """Return whether `systemctl enable` applies to a unit. Of the generated ones, it accepts init scripts."""
    properties = show_unit(unit)
    is_fixed = properties["UnitFileState"] in {"generated", "static", "transient"}
    return not is_fixed or Path(properties["SourcePath"]).parent.name == "init.d"


def close_guards(units: Sequence[str], mounts: Sequence[Path]) -> None:
    """Install closed guards for units, and reload systemd only once. Running units keep running."""

    async def run_except_reload(*argv: str, **_: object) -> str:
        return "" if argv[-1] == "daemon-reload" else run(*argv)

    for unit in units:
        guard.forbid_start(unit)
        asyncio.run(guard.install_guard(run_except_reload, unit, mounts))
    if units:
        systemctl("daemon-reload")


def start_unit(unit: str) -> None:
    """Start a unit, even if it has reached its start limit."""
    if show_unit(unit)["ActiveState"] == "failed":
        systemctl("reset-failed", "--", unit)
    systemctl("start", "--", unit)


def stop_units(units: Sequence[str]) -> list[str]:
    """Stop units in reverse order, each with the services that it has triggered or wraps.

    Return those that systemd has killed, because they exceeded their stop timeouts.
    """
    killed = list[str]()
    for unit in reversed(units):
        status = asyncio.run(query_unit(run_async, unit))
        others = list(filter(is_running, (*status.activates, *status.connections, *status.parts)))
        if others or status.has_job or not status.stopped:
            systemctl("stop", "--", unit, *others)
            stopped = others if status.stopped else [unit, *others]
            killed += [name for name in stopped if asyncio.run(query_unit(run_async, name)).was_killed]
    return killed
