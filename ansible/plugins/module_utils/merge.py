"""A three-way merge of TOML texts, line by line."""

from __future__ import annotations

import re
from difflib import SequenceMatcher
from typing import NamedTuple

ASSIGNMENT = re.compile(r"""\s*([\w."'-]+)\s*=\s*(.*?)\s*(?:#[^"']*)?""")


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
    lines, our_lines, their_lines = map(_split, (base, ours, theirs))
    our_edits = _find_edits(lines, our_lines)
    their_edits = _find_edits(lines, their_lines)
    for our_edit in our_edits - their_edits:
        for their_edit in their_edits - our_edits:
            if _conflict(lines, *sorted([our_edit, their_edit])):
                return None
    for edit in sorted(our_edits | their_edits, reverse=True):
        lines[edit.start : edit.end] = edit.lines
    merged = _without_repeats(lines, our_lines, their_lines)
    if merged is None:
        return None
    if merged in (our_lines, their_lines):
        return ours if merged == our_lines else theirs
    newline = "\r\n" if "\r\n" in theirs else "\n"
    return newline.join([*merged, ""])


def _split(text: str) -> list[str]:
    return re.split(r"\r?\n", text.rstrip("\r\n"))


def _without_repeats(lines: list[str], ours: list[str], theirs: list[str]) -> list[str] | None:
    """Keep our line of each key that both texts have added with one value. Return None for other repeats."""
    known = {*_find_repeats(ours), *_find_repeats(theirs)}  # These are in multi-line strings.
    dropped = set()
    for name, (first, second) in _find_repeats(lines).items():
        if name in known:
            continue
        values = [match and match[2] for match in map(ASSIGNMENT.fullmatch, (lines[first], lines[second]))]
        if not values[0] or values[0] != values[1] or values[0].count("[") != values[0].count("]"):
            return None
        dropped.add(second if lines[first] in ours else first)
    return [line for index, line in enumerate(lines) if index not in dropped]


def _find_repeats(lines: list[str]) -> dict[tuple[str, str], tuple[int, int]]:
    """Return the two line indexes of each repeated key or header, by its table and its key."""
    table = ""
    seen = {}
    repeats = {}
    for index, line in enumerate(lines):
        if _has_header([line]):
            table = line.partition("#")[0].strip()
            name = (table, "")
        elif match := ASSIGNMENT.fullmatch(line):
            name = (table, match[1])
        else:
            continue
        if seen.setdefault(name, index) != index:
            repeats[name] = (seen[name], index)
    return repeats


def _conflict(base: list[str], first: Edit, second: Edit) -> bool:
    """Return whether two edits overlap, or whether one could put the other's keys in another table."""
    if first.end > second.start:
        return True
    added = [line for line in second.lines if line.strip() and not line.lstrip().startswith("#")]
    between = [*base[first.end : second.start], *added[:1]]
    return first.changes_tables and not _has_header(between)


def _has_header(lines: list[str]) -> bool:
    return any(line.lstrip().startswith("[") for line in lines)


def _find_edits(base: list[str], lines: list[str]) -> set[Edit]:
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
