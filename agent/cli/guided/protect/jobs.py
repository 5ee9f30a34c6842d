"""Finds this host's scheduled jobs that use an application's data, but that the cluster would not manage."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from agent.cli.guided import host
from agent.cli.ui.sentences import Sentence
from agent.core.phrases import message
from agent.system.unit_properties import parse_units, show_arguments, split_list

ROOT = Path("/")
MAX_FILE_BYTES = 65_536
MAX_NAMED = 20
_CRON_FILES = ("etc/crontab", "etc/cron.*/[!.]*", "var/spool/cron/*", "var/spool/cron/crontabs/*")
_PROPERTIES = ("Id", "TriggeredBy", "User", "WorkingDirectory", "ExecStart")


def describe_jobs(paths: Sequence[str], users: Collection[str], protected: Collection[str]) -> list[str]:
    """Return a note about the jobs that name one of `paths` or run as one of `users`, if there are any."""
    path_pattern = re.compile(rf"(?<![\w/.-])({'|'.join(map(re.escape, paths))})(?![\w.-])")

    def uses_data(text: str) -> bool:
        scripts = (_read(Path(word)) for word in set(re.findall(r"(?<![\w/.-])/[\w/.+-]+", text)))
        return any(map(path_pattern.search, (text, *(item for item in scripts if item.startswith("#!")))))

    jobs = [
        name
        for name, accounts, text in (*_cron_jobs(), *_timer_jobs(protected))
        if accounts.intersection(users) or uses_data(text)
    ]
    if not jobs:
        return []
    names = ", ".join(jobs[:MAX_NAMED]) + (" and more" if len(jobs) > MAX_NAMED else "")
    return [Sentence(message("note-jobs", names=names, place=paths[0]))]


def _cron_jobs() -> Iterator[tuple[str, set[str], str]]:
    """Yield the name, the users and the commands of each file of cron."""
    for path in sorted(path for pattern in _CRON_FILES for path in ROOT.glob(pattern)):
        text = re.sub(r"(?m)^\s*#.*", "", _read(path))
        is_table = path.name == "crontab" or path.parent.name == "cron.d"
        users = re.findall(r"(?m)^\s*(?:@\w+|[\d*]\S*(?:[ \t]+\S+){4})[ \t]+(\S+)", text) if is_table else []
        if text.strip():
            yield str(path), {path.name} if path.is_relative_to(ROOT / "var") else set(users), text


def _timer_jobs(protected: Collection[str]) -> Iterator[tuple[str, set[str], str]]:
    """Yield the name, the user and the commands of each active timer that is not `protected`."""
    names = split_list(host.systemctl("show", "--value", "--property=Triggers", "--", "*.timer"))
    output = host.systemctl(*show_arguments(_PROPERTIES, *names)) if names else ""
    for unit in parse_units(output):
        for timer in split_list(unit["TriggeredBy"]):
            if timer.endswith(".timer") and timer not in protected and host.is_running(timer):
                yield timer, {unit["User"]}, f"{unit['WorkingDirectory']}\n{unit['ExecStart']}"


def _read(path: Path) -> str:
    with suppress(OSError):
        if not path.is_relative_to("/proc") and path.is_file():
            with path.open(errors="replace") as file:
                return file.read(MAX_FILE_BYTES)
    return ""
