"""Builds every `journalctl` command of the product, and parses its output, for systemd 239 to 257.

Invariants:
- A limit selects the newest entries of a period. Before systemd 254, only `--reverse` does that.
- The journals of all namespaces are read, so a unit with `LogNamespace=` is visible.
- JSON has every field, however long. Without `--all`, one of 4,096 bytes or more would be null.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec

from agent.decoding import decode_json

JSON = "json"
TEXT = "short-iso-precise"
# journalctl rejects the option --namespace before systemd 245, which has no namespaces.
_SCRIPT = '"$0" "--namespace=*" --version >/dev/null 2>&1 && set -- "--namespace=*" "$@"; exec "$0" "$@"'


def build_command(
    selection: Sequence[str],
    *,
    output: str,
    since: float | None = None,
    until: float | None = None,
    newest: int | None = None,
) -> tuple[str, ...]:
    """Return the command that prints the entries which the arguments `selection` match.

    `since` and `until` are Unix times. With `newest`, the command prints that many entries, newest first.
    """
    return (
        *("/bin/sh", "-c", _SCRIPT, "journalctl", "--no-pager", f"--output={output}"),
        *(["--all"] if output == JSON else []),
        *([] if since is None else [f"--since=@{since:.6f}"]),
        *([] if until is None else [f"--until=@{until:.6f}"]),
        *([] if newest is None else ["--reverse", f"--lines={newest}"]),
        *selection,
    )


def restore_order(text: str) -> str:
    """Return the entries that a command with `newest` has printed, oldest first."""
    entries = re.split(r"\n(?=\S)", text.rstrip("\n"))  # The further lines of an entry are indented.
    return "".join(f"{entry}\n" for entry in reversed(entries) if entry)


def parse_entries(text: str) -> list[dict[str, str]]:
    """Return the JSON entries that a command with `newest` has printed, oldest first. Skip damaged ones."""
    entries = list[dict[str, str]]()
    for row in reversed(text.split("\n")):
        with suppress(msgspec.MsgspecError):
            fields = decode_json(row.encode(errors="replace"), type=dict[str, Any])
            decoded = ((name, _decode_field(value)) for name, value in fields.items())
            entries.append({name: value for name, value in decoded if value is not None})
    return entries


def _decode_field(value: object) -> str | None:
    """Return the text of a field. The journal lists the bytes of one that has colours or is not UTF-8."""
    if isinstance(value, list):
        with suppress(TypeError, ValueError):
            return bytes(value).decode(errors="replace")
    return value if isinstance(value, str) else None
