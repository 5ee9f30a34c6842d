"""Edits as people make them to a cluster.toml: functions of its text."""

from __future__ import annotations

import re
from collections.abc import Callable

Edit = Callable[[str], str]


def put(*pairs: str) -> Edit:
    """Replace texts wherever they stand: old, new, old, new, …"""

    def edit(text: str) -> str:
        for old, new in zip(pairs[::2], pairs[1::2], strict=True):
            assert old in text, old
            text = text.replace(old, new)
        return text

    return edit


def within(table: str, edit: Edit) -> Edit:
    """Edit one table alone: "hierarchy.shop.resource.db"."""
    return lambda text: "".join(edit(each) if _is(each, table) else each for each in _tables(text))


def without(table: str) -> Edit:
    """Delete a table."""
    return lambda text: "".join(each for each in _tables(text) if not _is(each, table))


def without_all(table: str) -> Edit:
    """Delete a table with those below it."""
    return lambda text: "".join(each for each in _tables(text) if not _is_below(each, table))


def both(*edits: Edit) -> Edit:
    """One after the other."""

    def edit(text: str) -> str:
        for each in edits:
            text = each(text)
        return text

    return edit


def copied(table: str, edit: Edit) -> Edit:
    """Append a table with those below it once more, edited."""
    return lambda text: text + edit("".join(each for each in _tables(text) if _is_below(each, table)))


def added(block: str) -> Edit:
    """Append a block."""
    return lambda text: text + block


def _tables(text: str) -> list[str]:
    """What stands before the first table, then each with its header."""
    return re.split(r"(?m)^(?=\[)", text)


def _is(part: str, table: str) -> bool:
    return part.startswith(f"[{table}]")


def _is_below(part: str, table: str) -> bool:
    return part.startswith((f"[{table}]", f"[{table}."))
