"""Lists the cron jobs and the systemd timers of this host. The functions block, and may raise OSError."""

import os
import pwd
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from typing import Literal

from agent.readiness.comparison.scope import is_leftover
from agent.system.files import user_paths
from agent.system.systemd.unit_properties import (
    Properties,
    parse_commands,
    parse_environment_files,
    split_list,
)
from agent.system.text import is_nameable

ROOT = Path("/")
MAX_FILE_BYTES = 1_048_576
_TIES = ("PartOf", "BindsTo", "Requisite")
_COMMAND_KEYS = ("ExecCondition", "ExecStartPre", "ExecStart", "ExecStartPost")
_FILE_KEYS = ("FragmentPath", "DropInPaths")
TIMER_PROPERTIES = ("Id", "ActiveState", "Triggers", "FragmentPath", *_TIES)
SERVICE_PROPERTIES = (
    *("Id", "User", "WorkingDirectory", "Environment", "EnvironmentFiles"),
    *(*_COMMAND_KEYS, *_FILE_KEYS, *_TIES),
)
_SPOOLS = ("var/spool/cron", "var/spool/cron/crontabs")
_PERIODS = ("hourly", "daily", "weekly", "monthly", "yearly")
_TIME = r"[ \t]*-?(?:@\w+|[\d*~]\S*(?:[ \t]+\S+){4})[ \t]+"
_PERSONAL_LINE = re.compile(rf"(?P<head>{_TIME})(?P<command>\S.*)")
_SYSTEM_LINE = re.compile(rf"(?P<head>{_TIME}(?P<user>\S+)[ \t]+)(?P<command>\S.*)")
_ANACRON_LINE = re.compile(r"(?P<head>[ \t]*(?:@\w+|\d+)[ \t]+\d+[ \t]+\S+[ \t]+)(?P<command>\S.*)")
_VARIABLE = re.compile(r"[ \t]*([A-Za-z_]\w*)[ \t]*=[ \t]*(.*)")
_MOUNT_CONDITION = "(?:Condition|Assert)PathIsMountPoint"
_SHELL_PREFIX = re.compile(r"\S*sh -\w*c ")


@dataclass(frozen=True, kw_only=True)
class Job:
    """A line of a cron table, a script that cron runs periodically, or a timer."""

    kind: Literal["cron", "anacron", "script", "timer"]
    file: str
    user: str
    command: str  # In the syntax of the shell. It may contain a secret.
    variables: Mapping[str, str] = field(default_factory=dict)
    line_number: int = 0
    line: tuple[str, str] = ("", "")  # A table's line, split before its command.
    directory: str = ""  # The working directory, if the job sets one.
    timer: str = ""
    service: str = ""  # The unit that the timer starts, as the arguments of systemctl.
    service_files: Sequence[str] = ()
    ties: Sequence[str] = ()  # The units without which the timer or its service does not run.
    mount_conditions: Sequence[str] = ()  # The mount points without which the service does not run.


def list_cron_jobs() -> Iterator[Job]:
    """Yield each line of the tables of the system and of its users, and each periodic script."""
    yield from _read_table(ROOT / "etc/anacrontab", _ANACRON_LINE)
    for path in (ROOT / "etc/crontab", *_list_fragments(ROOT / "etc/cron.d")):
        yield from _read_table(path, _SYSTEM_LINE)
    for spool in _SPOOLS:
        for path in _list_files(ROOT / spool):
            yield from _read_table(path, _PERSONAL_LINE, user=path.name)
    for period in _PERIODS:
        for path in _list_fragments(ROOT / f"etc/cron.{period}"):
            if os.access(path, os.X_OK):
                yield Job(kind="script", file=str(path), user="root", command=shlex.quote(str(path)))


def list_timer_jobs(timers: Sequence[Properties], services: Sequence[Properties]) -> Iterator[Job]:
    """Yield the job of each of `timers`, given the properties of the services that they start."""
    by_name = {service["Id"]: service for service in services}
    for timer in timers:
        if (service := by_name.get(timer["Triggers"])) is None:
            continue
        files = [path for key in _FILE_KEYS for path in split_list(service[key])]
        settings = "\n".join(read_text(Path(path)) for path in files)
        ties = [
            timer["Id"],
            service["Id"],
            *split_list(service["BindsTo"]),
            *split_list(service["Requisite"]),
        ]
        yield Job(
            kind="timer",
            file=timer["FragmentPath"],
            user=service["User"] or "root",
            command=_join_commands(service),
            variables=_read_environment(service),
            directory=""
            if service["WorkingDirectory"].startswith("!")
            else service["WorkingDirectory"].lstrip("-"),
            timer=timer["Id"],
            service=service["Id"],
            service_files=files,
            ties=[*ties, *(unit for key in _TIES for unit in split_list(timer[key]))],
            mount_conditions=_find_settings(_MOUNT_CONDITION, settings),
        )


def list_personal_timer_jobs() -> Iterator[Job]:
    """Yield the job of each timer that a user has enabled, if that user's systemd runs without a login."""
    for user in (path.name for path in _list_files(ROOT / "var/lib/systemd/linger")):
        home = find_home(user)
        units = Path(home, ".config/systemd/user")
        timers = list[Path]()
        with suppress(OSError):  # Root may have no access to a home directory on a share.
            timers = [units / link.name for link in _list_files(units / "timers.target.wants")]
        for timer in timers:
            named = _find_settings("Unit", read_text(timer))
            service = PurePath(named[-1]).name if named else f"{timer.stem}.service"
            files = [units / service, *_list_files(units / f"{service}.d")]
            settings = "\n".join(map(read_text, files)).replace("\\\n", " ").replace("%h", home)
            commands = [line for key in _COMMAND_KEYS for line in _find_settings(key, settings)]
            yield Job(
                kind="timer",
                file=str(timer),
                user=user,
                command=" && ".join(f"({command.lstrip('-@:+!')}\n)" for command in commands),
                directory="".join(_find_settings("WorkingDirectory", settings)[-1:]),
                timer=str(timer),
                service=f"--user {service}",
                mount_conditions=_find_settings(_MOUNT_CONDITION, settings),
            )


def find_home(user: str) -> str:
    """Return a user's home directory, or "/" if the user has no account."""
    try:
        return pwd.getpwnam(user).pw_dir
    except KeyError:
        return "/"


def read_text(path: Path) -> str:
    """Return the start of a file, or "" if there is no such file."""
    try:
        return user_paths.read_text(path, MAX_FILE_BYTES) if path.is_file() else ""
    except FileNotFoundError, PermissionError:
        if os.geteuid() and os.path.lexists(path):  # Root is refused only what the link's owner cannot read.
            raise
        return ""


def _find_settings(key: str, text: str) -> list[str]:
    """Return the values of a key in the text of unit files. An empty value discards the earlier ones."""
    values = list[str]()
    for value in map(str.strip, re.findall(rf"(?m)^[ \t]*{key}[ \t]*=(.*)", text)):
        if value:
            values.append(value.replace("%%", "%"))
        else:
            values.clear()
    return values


def _list_files(directory: Path) -> list[Path]:
    try:
        paths = sorted(directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []
    return [path for path in paths if is_nameable(str(path)) and not path.name.startswith((".", "tmp."))]


def _list_fragments(directory: Path) -> list[Path]:
    """Return the files of a directory that cron runs. On Debian, it skips every name with a dot."""
    skips_dots = (ROOT / "etc/debian_version").exists()
    paths = _list_files(directory)
    return [path for path in paths if not is_leftover(path) and not (skips_dots and "." in path.name)]


def _read_table(path: Path, syntax: re.Pattern[str], user: str = "root") -> Iterator[Job]:
    variables = dict[str, str]()
    for number, line in enumerate(read_text(path).split("\n"), start=1):
        if assignment := _VARIABLE.fullmatch(line):
            variables = variables | {assignment[1]: assignment[2].strip().strip("\"'")}
        elif entry := syntax.fullmatch(line):
            is_cron = syntax is not _ANACRON_LINE
            yield Job(
                kind="cron" if is_cron else "anacron",
                file=str(path),
                user=entry.groupdict().get("user", user),
                command=_without_percent_signs(entry["command"]) if is_cron else entry["command"],
                variables=variables,
                line_number=number,
                line=(entry["head"].lstrip(), entry["command"]),
            )


def _without_percent_signs(command: str) -> str:
    """Return a cron command with its standard input, which follows an unescaped "%", as further arguments."""
    return re.sub(r"(?<!\\)%", " ", command).replace("\\%", "%")


def _join_commands(service: Properties) -> str:
    """Return a shell command that runs the commands of a service under the same conditions as systemd."""
    try:
        commands = parse_commands(service, *_COMMAND_KEYS)
    except ValueError as error:
        raise OSError(f"{service['Id']}: {error}") from error
    steps = list[str]()
    for command in commands:
        # systemctl shows no quotes, so the script of `sh -c` is the rest of the line.
        shell = _SHELL_PREFIX.match(command.arguments)
        text = command.arguments[shell.end() :] if shell else command.arguments
        steps.append(f"({text}\n:)" if command.ignores_errors else f"({text}\n)")
    return " && ".join(steps)


def _read_environment(service: Properties) -> dict[str, str]:
    lines = list(split_list(service["Environment"]))
    for path in parse_environment_files(service):
        lines += read_text(Path(path)).split("\n")
    return {found[1]: found[2].strip("\"'") for found in map(_VARIABLE.fullmatch, lines) if found}
