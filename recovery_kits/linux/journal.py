"""Reads what the journal holds about the run of a unit that has failed.

Invariants:
- The output of a run that has followed the failure displaces none of the failed run's.
- The output that is read has a limit. Of very long entries, fewer are read.
"""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from agent.system.systemd import journal
from recovery_kits.sdk.log_lines import ERROR_MARK, MAX_LINES
from recovery_kits.sdk.output import IncompleteOutputError, read_output

Run = Callable[..., Awaitable[str]]
Entry = Mapping[str, str]

STORAGE_DELAY_S = 0.2  # The journal needs this long to store the last output of a process.
_LIMITS = (MAX_LINES, 100, 15)  # The journal splits a line of a stream after 48 KiB.
# The MESSAGE_ID with which systemd reports that the kernel has killed a unit's process for lack of memory.
_OOM_KILL_ID = "fe6faa94e7774663a0da52717891d8ef"
_SPAWN_FAILED_ID = "641257651c1b4ec9a8624d7a40a9e1e7"  # systemd could not execute a unit's command.
_FIELDS = (
    *("MESSAGE", "MESSAGE_ID", "PRIORITY", "ERRNO", "UNIT", "UNIT_RESULT", "COMMAND"),
    *("EXIT_CODE", "EXIT_STATUS", "INVOCATION_ID", "_SYSTEMD_UNIT", "_SYSTEMD_INVOCATION_ID"),
)
_ERROR_PRIORITIES = ("0", "1", "2", "3")
_NORMAL_ENDINGS = (("exited", "0"), ("exited", "143"), ("killed", "2"), ("killed", "15"))
_ENDING = re.compile(r"(Main|Control) process exited, code=(exited|killed|dumped), status=(\d+)/(\w+)")
_FIRST_OWN_STATUS = 200  # systemd's names for lower exit statuses, such as FAILURE, are only guesses.


class Period(NamedTuple):
    """An interval of Unix time."""

    since: float
    until: float


class Journal(NamedTuple):
    """The journal's entries about some units."""

    # The output of the units' processes, and the errors with which systemd has started them.
    lines: list[str]
    out_of_memory: str = ""  # The unit that was killed for lack of memory.
    exit: str = ""  # The last statement of systemd about a process that has ended abnormally.
    is_killed: bool = False  # That process has received SIGKILL. `lines` begins afterwards.
    has_signal: bool = False  # Some signal has ended that process.


async def read_entries(run: Run, selection: Sequence[str], period: Period | None) -> list[dict[str, str]]:
    """Return the newest entries of `selection`, oldest first. May raise CommandFailed or OSError."""
    arguments = ("--quiet", f"--output-fields={','.join(_FIELDS)}", *selection)
    since, until = period or (None, None)

    async def read(limit: int) -> list[dict[str, str]]:
        argv = journal.build_command(arguments, output=journal.JSON, since=since, until=until, newest=limit)
        return journal.parse_entries(await read_output(run, *argv, env={}))

    for limit in _LIMITS[:-1]:
        with suppress(IncompleteOutputError):
            return await read(limit)
    return await read(_LIMITS[-1])


async def read_units(run: Run, units: Sequence[str], period: Period) -> Journal:
    """Return the entries about the last failure of `units`. May raise CommandFailed or OSError."""
    selection = [f"--unit={unit}" for unit in units]
    entries = await read_entries(run, selection, period)
    if len(entries) >= _LIMITS[-1]:  # systemd may have restarted a busy service, which has filled the limit.
        reports = await read_entries(run, [f"UNIT={unit}" for unit in units], period)
        ending = next(filter(_is_abnormal_ending, reversed(reports)), None)
        if ending and ending not in entries[len(entries) // 2 :] and "__REALTIME_TIMESTAMP" in ending:
            until = int(ending["__REALTIME_TIMESTAMP"]) / 1e6 + STORAGE_DELAY_S
            entries = await read_entries(run, selection, period._replace(until=until))
    return summarize_entries(entries)


def summarize_entries(entries: Sequence[Entry]) -> Journal:
    """Return the output and the last abnormal end in `entries`, without the output of other runs."""
    ending = next(filter(_is_abnormal_ending, reversed(entries)), {})
    summary = Journal([])
    for entry in entries:
        text = entry.get("MESSAGE")
        unit = entry.get("UNIT")  # Only systemd's own entries have this field.
        is_error = entry.get("PRIORITY") in _ERROR_PRIORITIES
        if text is None or _is_of_other_run(entry, ending):
            continue
        if unit is None:
            summary.lines.extend(f"{ERROR_MARK if is_error else ''}{text}".split("\n"))
        elif entry.get("MESSAGE_ID") == _SPAWN_FAILED_ID or ("ERRNO" in entry and is_error):
            summary.lines.append(f"{ERROR_MARK}{text}")
        elif entry.get("MESSAGE_ID") == _OOM_KILL_ID or entry.get("UNIT_RESULT") == "oom-kill":
            summary = summary._replace(out_of_memory=unit)
        elif (entry.get("EXIT_CODE"), entry.get("EXIT_STATUS")) == ("killed", "9"):
            summary = summary._replace(lines=[], exit=_describe_ending(unit, text), is_killed=True)
        elif _is_abnormal_ending(entry):
            summary = summary._replace(exit=_describe_ending(unit, text), is_killed=False)
    return summary._replace(has_signal=ending.get("EXIT_CODE") in {"killed", "dumped"})


def _is_abnormal_ending(entry: Entry) -> bool:
    ending = (entry.get("EXIT_CODE"), entry.get("EXIT_STATUS"))
    is_ending = "UNIT" in entry and "EXIT_CODE" in entry
    return is_ending and ending not in _NORMAL_ENDINGS and entry.get("COMMAND") != "ExecStop"


def _is_of_other_run(entry: Entry, ending: Entry) -> bool:
    """Return whether an entry is the output of the unit that has ended, but not of that run."""
    failed = ending.get("INVOCATION_ID")
    is_same_unit = "UNIT" not in entry and entry.get("_SYSTEMD_UNIT") == ending.get("UNIT")
    return bool(failed) and is_same_unit and entry.get("_SYSTEMD_INVOCATION_ID", failed) != failed


def _describe_ending(unit: str, text: str) -> str:
    """Return systemd's report about the end of a process as a sentence, or unchanged if it is unknown."""
    if (found := _ENDING.search(text)) is None:
        return text
    role, code, status, name = found.groups()
    process = f"the {role.lower()} process of {unit}"
    if code != "exited":
        return f"{process} was killed by SIG{name}"
    return f"{process} exited with status {status}" + (
        f" ({name})" if int(status) >= _FIRST_OWN_STATUS else ""
    )
