"""A three-way merge of TOML texts, line by line."""

from __future__ import annotations

from difflib import SequenceMatcher
from typing import NamedTuple


class Edit(NamedTuple):
    """The replacement of the base's lines from `start` up to `end`."""

    start: int
    end: int
    changes_tables: bool  # The edit adds, removes or changes the header of a table.
    lines: tuple[str, ...]


def merge(base: str, ours: str, theirs: str) -> str | None:
    """Return `base` with the edits of both other texts, or None if they conflict."""
    if ours in {base, theirs}:
        return theirs
    if theirs == base:
        return ours
    lines = base.splitlines(keepends=True)
    our_edits = _find_edits(lines, ours)
    their_edits = _find_edits(lines, theirs)
    for our_edit in our_edits - their_edits:
        for their_edit in their_edits - our_edits:
            if _conflict(lines, *sorted([our_edit, their_edit])):
                return None
    for edit in sorted(our_edits | their_edits, reverse=True):
        lines[edit.start : edit.end] = edit.lines
    return "".join(line if line.endswith("\n") else f"{line}\n" for line in lines)


def _conflict(base: list[str], first: Edit, second: Edit) -> bool:
    """Return whether two edits overlap, or whether one could put the other's keys in another table."""
    if first.end > second.start:
        return True
    added = [line for line in second.lines if line.strip() and not line.lstrip().startswith("#")]
    between = [*base[first.end : second.start], *added[:1]]
    return first.changes_tables and not _has_header(between)


def _has_header(lines: list[str]) -> bool:
    return any(line.lstrip().startswith("[") for line in lines)


def _find_edits(base: list[str], text: str) -> set[Edit]:
    lines = text.splitlines(keepends=True)
    edits = set()
    for kind, start, end, first, last in SequenceMatcher(None, base, lines, autojunk=False).get_opcodes():
        new = lines[first:last]
        if kind == "equal":
            continue
        if _has_header([*base[start:end], *new]):
            edits.add(Edit(start, end, changes_tables=True, lines=tuple(new)))
            continue
        # Each line is an edit of its own, because the other text may have made only some of these changes.
        paired = min(end - start, len(new))
        for index, line in enumerate(new[:paired], start):
            edits.add(Edit(index, index + 1, changes_tables=False, lines=(line,)))
        if len(new) != end - start:
            edits.add(Edit(start + paired, end, changes_tables=False, lines=tuple(new[paired:])))
    return edits
