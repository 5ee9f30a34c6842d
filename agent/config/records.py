"""The facts that `kage init` and `kage unprotect` record in `cluster.toml` for later commands.

Each record has a key and a comment. Templates and formatters drop the comment, and a file that a release
before 0.5.0 wrote has no key. The agent itself acts on none of the records.

Invariants:
- A key overrides its comment, and a comment without its key remains in effect.
"""

import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from ipaddress import ip_address
from typing import Any

import msgspec

from agent.config.model import Config
from agent.config.tables import ReceiptTable
from agent.config.toml.positions import quoted, show_key
from agent.config.toml.reader import Table
from agent.decoding import convert, decode_json

# Records by their dotted key. A receipt is a dictionary with the keys of `ReceiptTable`.
Records = Mapping[str, Any]

PLATFORM, VIP, RECIPIENTS = "cluster.platform", "cluster.vip", "cluster.recipients"
RECEIPTS = "unprotected"  # The key of a receipt is this table, a dot and the name of the hierarchy.
# For each key or table, the start of its comment and its description in messages.
_KINDS = {
    PLATFORM: ("# Platform for `kage protect` (aws or other):", "the platform for `kage protect`"),
    VIP: ("# Virtual IP for `kage protect`:", "the virtual IP address for `kage protect`"),
    RECIPIENTS: ("# Recipients for `kage aws setup`:", "the recipients for `kage aws setup`"),
    RECEIPTS: (
        "# Returned to systemd by `kage unprotect`: ",
        "the result of `kage unprotect {}`, which each node needs in order to finish that command",
    ),
}
_RECEIPT_LINE = re.compile(rf"^{re.escape(_KINDS[RECEIPTS][0])}(.*)\n?", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class _NamedReceipt(ReceiptTable):
    """The JSON document in the comment of a receipt."""

    name: str


def read_records(text: str, document: Table | None = None) -> Records:
    """Return the records of a valid configuration. `document` is the parsed text, if the caller has it."""
    return {**_read_comments(text), **read_keys(tomllib.loads(text) if document is None else document)}


def read_keys(document: Table) -> Records:
    """Return the records that a valid configuration has as data."""
    cluster, found = document.get("cluster", {}), dict[str, Any]()
    for key, normalize in ((PLATFORM, str), (VIP, _normalize_address), (RECIPIENTS, tuple)):
        if (value := cluster.get(key.partition(".")[2])) is not None:
            found[key] = normalize(value)
    for name, table in document.get(RECEIPTS, {}).items():
        found[f"{RECEIPTS}.{name}"] = asdict(convert(table, ReceiptTable))
    return found


def _read_comments(text: str) -> Records:
    def find(key: str, pattern: str) -> str:
        match = re.search(rf"^{re.escape(_KINDS[key][0])}{pattern}", text, re.MULTILINE)
        return match[1] if match else ""

    found: dict[str, Any] = {PLATFORM: find(PLATFORM, r" *(aws|other)\b")}
    with suppress(ValueError):
        found[VIP] = _normalize_address(find(VIP, r" *(\S+)"))
    found[RECIPIENTS] = tuple(find(RECIPIENTS, "(.*)").split())
    for match in _RECEIPT_LINE.finditer(text):
        if receipt := _decode_receipt(match[1]):
            name = receipt.pop("name")
            found[f"{RECEIPTS}.{name}"] = receipt
    return {key: value for key, value in found.items() if value}


def _normalize_address(text: str) -> str:
    return str(ip_address(text))


def _decode_receipt(content: str) -> dict[str, Any] | None:
    try:
        return asdict(decode_json(content, type=_NamedReceipt))
    except msgspec.DecodeError:  # An edited receipt is an ordinary comment.
        return None


def without_receipt_comments(text: str) -> str:
    """Return a configuration text without the comments that are receipts."""
    return _RECEIPT_LINE.sub(lambda match: "" if _decode_receipt(match[1]) else match[0], text)


def render_comment(key: str, value: Any) -> str:
    """Return the comment line of a record, without a line ending."""
    table, _, name = key.partition(".")
    if table == RECEIPTS:
        return _KINDS[RECEIPTS][0] + msgspec.json.encode({"name": name, **value}).decode()
    return f"{_KINDS[key][0]} {' '.join(value) if key == RECIPIENTS else value}"


def render_setting(key: str, value: Any) -> str:
    """Return the line that sets a record in its table."""
    return f"{show_key((key.partition('.')[2],))} = {_render_value(value)}"


def render_receipt_table(key: str, receipt: Table) -> str:
    """Return a receipt as a table with its own header."""
    lines = (f"{name} = {_render_value(value)}\n" for name, value in receipt.items())
    return f"[{show_key(tuple(key.split('.', 1)))}]\n{''.join(lines)}"


def _render_value(value: Any) -> str:
    if isinstance(value, dict):
        return f"{{ {', '.join(f'{name} = {_render_value(item)}' for name, item in value.items())} }}"
    if isinstance(value, tuple):
        return f"[{', '.join(map(quoted, value))}]"
    return str(value).lower() if isinstance(value, bool) else quoted(value)


def notes(text: str, document: Table) -> Iterator[str]:
    """Yield a warning for each comment that contradicts its key."""
    comments = _read_comments(text)
    for key, value in read_keys(document).items():
        if comments.get(key, value) != value:
            yield (
                f"{key} overrides a comment with another value. "
                f"Correct the key, or replace that comment with: {render_comment(key, value)}"
            )


def describe_lost(before: Config, after: Config) -> Iterator[str]:
    """Yield a warning for each record of `before` for which `after` has neither a key nor a comment."""
    # A hierarchy that is configured again, for example by a rollback, makes its receipt obsolete.
    obsolete = {f"{RECEIPTS}.{hierarchy.name}" for hierarchy in after.cluster.hierarchies}
    for key, value in before.records.items():
        if key not in after.records and key not in obsolete:
            table, _, name = key.partition(".")
            description = _KINDS[RECEIPTS if table == RECEIPTS else key][1].format(name)
            yield (
                f"The new configuration loses {description}. To keep the record as data, add "
                f"`{render_setting(key, value)}` to [{table}]. "
                f"Otherwise, keep this comment: {render_comment(key, value)}"
            )
