"""Removes all free-form text from a report or an event, as for a guest of the console.

The result has states, names, figures and the sentences of the message catalogue. An event whose sentences may
contain an application's output leaves the hosts in this form too.

Invariants:
- Whether a text is hidden depends on the field that holds it, so the rule also covers older peers and events.
- A hidden text stays non-empty, because the page treats the presence of a reason as a fault.
- A guest learns neither the diagnosed cause of a fault nor the path of a filesystem, disk or file.
"""

import re
from collections.abc import Set as AbstractSet
from typing import Any

import msgspec

from agent import i18n
from agent.core.text.output import OUTPUT
from agent.core.text.phrases import Phrase
from agent.decoding import decode_json

HIDDEN = "(hidden from guests)"
# The report fields and verdict placeholders that hold free-form text. A test fails for an unclassified one.
FREE_TEXT = frozenset(
    {"why", "why_not", "why_unknown", "text", "progress", "trouble", "troubles", "problem", "remedy"}
    | {"shortfalls", "unproved", "warnings", "remarks", "rolling", "returned", "question", "error"}
    | {"changed_files", "aws_setup_command", "evidence", "lines", "files", "restore_command", OUTPUT}
)
_JOURNAL_TEXT = FREE_TEXT | {"detail", "failed_why", "unknown_why", "remove_error"}
# The URL in the command of a guided operation may contain a token.
_CHECK_URL = re.compile(r"(?<=--check )\S+")
# The fields that map a configured name to a string. Such a name may equal the name of a field.
NAMED_STRINGS = frozenset({"services", "troubles", "silent"})
# The placeholders of an event that hold a name, a time or a figure. A string in any other one is hidden.
_PUBLIC_PLACEHOLDERS = frozenset(
    {"id", "node", "nodes", "peer", "owner", "lost", "to", "voter", "voters", "where", "start", "stop"}
    | {"hierarchy", "hierarchies", "tag", "tags", "pool", "pools", "name", "names", "policy", "task", "what"}
    | {"action", "outcome", "before", "event", "code", "command", "mode", "user", "missing", "counts"}
    | {"address"}
    | {"path", "source", "port", "digest", "mine", "its", "version", "keys", "number", "term", "size"}
    | {"when", "since", "until", "seconds", "minutes", "ms", "duration", "out", "planned", "percent"}
    | {"free"}
)
# The lists that a guest receives empty. They have log lines, process names and AWS's messages.
_WITHHELD_LISTS = frozenset({"causes", "diagnoses"})
# The fields and placeholders that hold either a name, such as that of a comm path, or a path on a host.
_NAME_OR_PATH = frozenset({"path", "source", "subject"})
# Matches a parameter in TOML syntax that has a path, or that identifies a filesystem as /etc/fstab does.
_LOCATION = re.compile(r'["\s=:]/|"(PART)?(UUID|LABEL)=')
# The phrases of which only the node is shown, because they describe a host's files.
_PRIVATE_PHRASES = frozenset({"store-set-aside", "store-unusable"})


def filter_report(body: bytes) -> bytes:
    """Return a JSON report, or the data of a server-sent event, as a guest may see it."""
    report = decode_json(body, type=object)
    return msgspec.json.encode(_filter(report, "", _public_texts(report)))


def filter_event(phrase: Phrase | None) -> tuple[Phrase | None, str]:
    """Return the phrase of an event as a guest may see it, and the English text of the result."""
    shown = _filter_phrase(phrase, "")
    return shown, i18n.texts().render(shown, HIDDEN) if shown else HIDDEN


def filter_journal(entry: Any) -> Any:
    """Return a decoded line of the core's journal without free-form text, which decides nothing."""
    if isinstance(entry, list):
        return [filter_journal(item) for item in entry]
    if not isinstance(entry, dict):
        return entry
    return {
        key: HIDDEN if key in _JOURNAL_TEXT and isinstance(item, str) and item else filter_journal(item)
        for key, item in entry.items()
    }


def _public_texts(report: Any) -> set[str]:
    """Return the configuration notes and maintenance reasons of a status, which other fields repeat."""
    if not isinstance(report, dict) or "notes" not in report:
        return set()
    windows = (view.get("maintenance") for view in (*report["nodes"], *report["hierarchies"]))
    return {*report["notes"], *(window["why"] for window in windows if window)}


def _filter(value: Any, field: str, public: AbstractSet[str]) -> Any:
    if field in ("why_phrase", "why_not_phrase", "shortfall_phrases"):
        return _filter_phrase(value, "")
    if field in _WITHHELD_LISTS and isinstance(value, list):
        return []
    if field == "parameters" and isinstance(value, dict):
        return _hide_locations(value)
    if isinstance(value, str) and field == "command":
        return _CHECK_URL.sub(HIDDEN, value)
    if isinstance(value, str):
        is_free_text = value and field in FREE_TEXT and value not in public
        return HIDDEN if is_free_text or _is_host_path(value, field) else value
    if isinstance(value, list):
        return [_filter(item, field, public) for item in value]
    if not isinstance(value, dict):
        return value
    if field in NAMED_STRINGS or field in ("nodes", "copies"):
        return {
            name: _filter(item, field if isinstance(item, str) else "", public)
            for name, item in value.items()
        }
    shown = {key: _filter(item, key, public) for key, item in value.items()}
    if isinstance(value.get("phrase"), dict) and isinstance(value.get("text"), str):
        shown["phrase"], shown["text"] = filter_event(value["phrase"])
    return shown


def _is_host_path(value: Any, field: str) -> bool:
    return field in _NAME_OR_PATH and isinstance(value, str) and value.startswith("/")


def _hide_locations(parameters: dict[str, dict[str, str]]) -> dict[str, dict[str, str]]:
    """Hide the paths among each node's parameters. The agent has already masked the possible secrets."""
    return {
        node: {key: HIDDEN if _LOCATION.search(text) else text for key, text in values.items()}
        for node, values in parameters.items()
    }


def _filter_phrase(value: Any, placeholder: str) -> Any:
    if _is_host_path(value, placeholder):
        return HIDDEN
    if isinstance(value, dict) and value.get("id") in _PRIVATE_PHRASES:
        return {key: item if key in ("id", "node") else HIDDEN for key, item in value.items()}
    if isinstance(value, dict):
        return {key: _filter_phrase(item, key) for key, item in value.items()}
    if isinstance(value, list):
        return [_filter_phrase(item, placeholder) for item in value]
    if isinstance(value, str) and placeholder == "command":
        return _CHECK_URL.sub(HIDDEN, value)
    return HIDDEN if value and isinstance(value, str) and placeholder not in _PUBLIC_PLACEHOLDERS else value
