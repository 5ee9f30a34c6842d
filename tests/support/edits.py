"""Composable edits of a cluster.toml file. Each edit is a function from the old text to the new text."""

import re
from collections.abc import Callable

Edit = Callable[[str], str]


def replace_text(*pairs: str) -> Edit:
    """Return an edit that replaces all occurrences of texts. `pairs` alternates old and new texts."""

    def edit(text: str) -> str:
        for old, new in zip(pairs[::2], pairs[1::2], strict=True):
            assert old in text, old
            text = text.replace(old, new)
        return text

    return edit


def in_table(table: str, edit: Edit) -> Edit:
    """Return an edit that applies `edit` to one table only, such as "hierarchy.shop.resource.db"."""
    return lambda text: "".join(edit(part) if _is_table(part, table) else part for part in _tables(text))


def delete_table(table: str) -> Edit:
    """Return an edit that deletes a table but not its subtables."""
    return lambda text: "".join(part for part in _tables(text) if not _is_table(part, table))


def delete_table_tree(table: str) -> Edit:
    """Return an edit that deletes a table and its subtables."""
    return lambda text: "".join(part for part in _tables(text) if not _is_table_or_subtable(part, table))


def chain_edits(*edits: Edit) -> Edit:
    """Return an edit that applies `edits` in order."""

    def edit(text: str) -> str:
        for step in edits:
            text = step(text)
        return text

    return edit


def copy_table(table: str, edit: Edit) -> Edit:
    """Return an edit that appends a copy of a table and its subtables, with `edit` applied to the copy."""
    return lambda text: (
        text + edit("".join(part for part in _tables(text) if _is_table_or_subtable(part, table)))
    )


def append_text(block: str) -> Edit:
    """Return an edit that appends `block` to the text."""
    return lambda text: text + block


def _tables(text: str) -> list[str]:
    """Split the text into the part before the first table, followed by each table with its header."""
    return re.split(r"(?m)^(?=\[)", text)


def _is_table(part: str, table: str) -> bool:
    return part.startswith(f"[{table}]")


def _is_table_or_subtable(part: str, table: str) -> bool:
    return part.startswith((f"[{table}]", f"[{table}."))
