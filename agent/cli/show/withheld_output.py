"""Removes the output of applications, scripts and checks from the logs and documents of a support bundle.

Invariant: a text that release 0.7.0 or earlier has stored is omitted, or reduced to what a guest sees,
because that release does not separate such output from its own sentences.
"""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from agent.api.guest_view import filter_journal
from agent.core.text.output import drop_output
from agent.decoding import decode_json
from agent.storage.notice_log import MAX_NOTICES, read_notice_file
from agent.system.log import OUTPUT_MARK

OMITTED = "(output omitted)"
_JOURNAL_PREFIX = re.compile(r"\S+ \S+ [^\s:]+: ")  # The time, the host and the program.
# The parts of a traceback that consist of the product's code. The message of an exception may quote output.
_TRACEBACK = re.compile(r'[\s|]*(?:Traceback .*|File ".*", line \d+.*|[\w.]+(?:Error|Exception|Failed)\b)')


def find_log_start(events_file: Path) -> float | None:
    """Return the Unix time from which the agent has marked all output in its log, or None if it does not.

    The events show that, because the agent logs each of them. Performs blocking disk I/O.
    """
    events = list(read_notice_file(events_file).notices)
    unmarked = [index for index, event in enumerate(events) if not event.separates_output]
    if not unmarked:  # A full file may have dropped earlier events.
        return events[0].time if len(events) == MAX_NOTICES else 0.0
    return events[unmarked[-1] + 1].time if unmarked[-1] + 1 < len(events) else None


def withhold_output(name: str, text: str) -> str:
    """Return one file of the bundle without output. The commands have omitted it from their text reports."""
    if name == "log.txt":
        return "\n".join(_filter_log(text))
    if name.endswith(".jsonl"):
        return "".join(f"{line}\n" for line in _filter_documents(text.split("\n"), filter_journal))
    if name.endswith(".json"):
        return "".join(msgspec.json.format(line) + "\n" for line in _filter_documents([text], drop_output))
    return text


def _filter_log(text: str) -> Iterator[str]:
    for line in text.split("\n"):
        start = found.end() if (found := _JOURNAL_PREFIX.match(line)) else 0
        if not line[start : start + 1].isspace():
            head, mark, _ = line.partition(OUTPUT_MARK)
            yield f"{head}{mark}{OMITTED}" if mark else line
        elif code := _TRACEBACK.match(line, start):  # Any further line of an entry is indented.
            yield line[: code.end()]


def _filter_documents(texts: list[str], convert: Callable[[Any], Any]) -> Iterator[str]:
    """Yield each JSON document as `convert` returns it. A truncated document is omitted."""
    for text in texts:
        try:
            document = decode_json(text.encode(), type=object)
        except msgspec.DecodeError:
            continue
        yield msgspec.json.encode(convert(document)).decode()
