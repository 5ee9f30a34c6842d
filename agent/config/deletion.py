"""Deletes a hierarchy or a resource from a configuration text, and recognises such a deletion."""

import tomllib
from collections.abc import Collection, Iterator
from typing import Any

from agent.config import records
from agent.config.toml.editor import TomlEditor
from agent.config.toml.positions import KeyPath, find_lines
from agent.config.toml.reader import Table


def without_comments(text: str, table: KeyPath) -> str:
    """Remove the comments directly above the headers of a table and of its subtables, except for records."""
    lines, dropped = text.split("\n"), set[int]()
    for path, number in find_lines(text).items():
        if path[: len(table)] == table and lines[number - 1].lstrip().startswith("["):
            index = number - 2
            while index >= 0 and lines[index].lstrip().startswith("#"):
                dropped |= set() if records.read_records(lines[index], {}) else {index}
                index -= 1
    shorter = "\n".join(line for index, line in enumerate(lines) if index not in dropped)
    # The last line of a multi-line string can look like a comment.
    return shorter if _parse(shorter) == _parse(text) else text


def delete_hierarchy(editor: TomlEditor, name: str) -> None:
    """Delete a hierarchy, and the references of the other hierarchies to it."""
    editor.delete(("hierarchy", name) if len(editor.values["hierarchy"]) > 1 else ("hierarchy",))
    for other, key, remaining in _references(editor.values.get("hierarchy", {}), [name]):
        editor.set_list(("hierarchy", other, key), remaining)


def only_deletes(before: str, after: str, names: Collection[str]) -> bool:
    """Return whether `after` is `before` without some of the hierarchies `names`, apart from receipts."""
    old, new = _parse(before), _parse(after)
    hierarchies, remaining = old.pop("hierarchy", {}), new.pop("hierarchy", {})
    deleted = [name for name in names if isinstance(remaining, dict) and name not in remaining]
    expected = {name: table for name, table in hierarchies.items() if name not in deleted}
    for other, key, items in _references(expected, deleted):
        expected[other][key] = items
    ignored = {records.RECEIPTS: None}
    return bool(deleted) and remaining == expected and old | ignored == new | ignored


def _references(hierarchies: Table, names: Collection[str]) -> Iterator[tuple[str, str, list[str]]]:
    """Yield each hierarchy and key that refers to one of `names`, with the key's other items."""
    for other, table in hierarchies.items():
        for key in ("after", "waits_for", "avoid"):
            if not set(names).isdisjoint(table.get(key, ())):
                yield other, key, [item for item in table[key] if item not in names]


def _parse(text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text.removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError, RecursionError:
        return {}
