"""A TOML editor that preserves comments, layout and line endings, built on tomlkit.

Invariants:
- Every edit is verified with tomllib: the new text has exactly the old values plus that edit. The check is
  needed because tomlkit can produce incorrect TOML when dotted keys and table headers are mixed.
"""

import tomllib
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial, reduce
from operator import getitem
from typing import Any

from agent.config.toml.positions import KeyPath, find_lines, quoted, show_key

Value = str | float | Sequence[str | float]


class ConfigEditError(Exception):
    """Raised if a configuration text cannot be edited automatically. The message includes the next step."""


class TomlEditor:
    """Editor that applies a sequence of edits to a valid TOML text. A failed edit raises ConfigEditError."""

    def __init__(self, text: str) -> None:
        self.values = tomllib.loads(text)  # The parsed document, updated by every edit.
        self._crlf = "\r\n" in text and "\n" not in text.replace("\r\n", "")
        self._body, self._preambles = _detach_preambles(text.replace("\r\n", "\n") if self._crlf else text)

    def text(self) -> str:
        """Return the edited text."""
        text = _attach_preambles(self._body, self._preambles)
        return text.replace("\n", "\r\n") if self._crlf else text

    def set(self, path: KeyPath, value: Value) -> None:
        """Set the value at the key path `path`, creating any missing parent tables."""
        table, depth = self.values, 0
        for key in map(str, path[:-1]):
            depth += key in table
            table = table.setdefault(key, {})
        table[str(path[-1])] = value if isinstance(value, str | int | float) else list(value)
        assign = partial(_assign, path=path, depth=depth, value=value)
        dotted = [partial(_add_dotted, path=path, depth=level, value=value) for level in range(depth, -1, -1)]
        self._apply(path, [assign, *dotted] if depth == len(path) - 1 else [*dotted, assign])

    def add_table(self, path: KeyPath) -> None:
        """Add an empty table after its closest relatives, with its own header if the syntax allows one."""
        parent = reduce(lambda table, key: table.setdefault(key, {}), map(str, path[:-1]), self.values)
        parent[str(path[-1])] = {}
        sections = _split_at_headers(self._body)  # Each section is indexed by the header that follows it.
        headers = [(), *sections][:-1]
        kinship = [sum(header[:depth] == path[:depth] for depth in range(len(path))) for header in headers]
        last = max(range(len(kinship)), key=lambda index: (kinship[index], index))
        chunks = ["".join(lines) for lines in sections.values()]
        chunks[last] += f"[{show_key(path)}]\n"
        with suppress(tomllib.TOMLDecodeError):
            if tomllib.loads(body := "".join(chunks)) == self.values:
                self._body, self._preambles[path] = body, "\n"
                return
        self.values = tomllib.loads(self._body)  # The parent is an inline table, which `set` can extend.

    def set_list(self, path: KeyPath, items: Sequence[str]) -> None:
        """Set a list of strings. If the list exists, its remaining items keep their comments."""
        try:
            current = _lookup(self.values, path)
        except KeyError:
            self.set(path, items)
            return
        current[:] = items
        self._apply(path, [partial(_update_array, path=path, items=items)])

    def delete(self, path: KeyPath) -> None:
        """Delete an existing key or table."""
        del _lookup(self.values, path[:-1])[path[-1]]
        self._apply(path, [lambda document: _lookup(document, path[:-1]).pop(path[-1])])

    def _apply(self, path: KeyPath, edits: Iterable[Callable[[Any], object]]) -> None:
        """Try equivalent tomlkit edits in order, and use the first whose output parses to `self.values`."""
        import tomlkit  # noqa: PLC0415 (imported lazily because the agent rarely edits the file)

        for edit in edits:
            with suppress(tomlkit.exceptions.TOMLKitError, ValueError, _NotApplicableError):
                document = tomlkit.parse(self._body)
                edit(document)
                body = document.as_string()
                if tomllib.loads(body) == self.values:
                    self._body = body
                    return
        raise ConfigEditError(
            f"cannot edit {show_key(path)} automatically. Change it in a copy of the configuration file, "
            "then run `kage config apply FILE`."
        )


class _NotApplicableError(Exception):
    """Raised if an editing strategy does not apply to the TOML syntax in which the table is written."""


def _lookup(root: Any, path: KeyPath) -> Any:
    return reduce(getitem, path, root)


def _format(value: Value) -> str:
    if isinstance(value, int | float):
        return str(value).lower()  # A bool is an int.
    return quoted(value) if isinstance(value, str) else f"[{', '.join(map(_format, value))}]"


def _literal(value: Value, inside: KeyPath = ()) -> Any:
    """Return a tomlkit value, wrapped in one inline table for each key of `inside`."""
    import tomlkit  # noqa: PLC0415

    text = _format(value)
    for key in reversed(inside):
        text = f"{{ {show_key((key,))} = {text} }}"
    return tomlkit.value(text)


def _assign(document: Any, *, path: KeyPath, depth: int, value: Value) -> None:
    """Set the value at `path` by assigning to `path[:depth]`, the deepest table that already exists."""
    import tomlkit  # noqa: PLC0415

    table = _lookup(document, path[:depth])
    if isinstance(table, tomlkit.items.Table) and table.is_super_table():
        # Without this, the new header of the table would repeat the comment of its first child's header.
        table.trivia.comment_ws = table.trivia.comment = ""
    table[path[depth]] = _literal(value, path[depth + 1 :])


def _add_dotted(document: Any, *, path: KeyPath, depth: int, value: Value) -> None:
    """Add the rest of the path as one dotted key to the table `path[:depth]`, which must have a header."""
    import tomlkit  # noqa: PLC0415

    table = _lookup(document, path[:depth])
    if depth and (not isinstance(table, tomlkit.items.Table) or table.is_super_table()):
        raise _NotApplicableError
    table.append(tomlkit.key([str(key) for key in path[depth:]]), _literal(value))


def _update_array(document: Any, *, path: KeyPath, items: Sequence[str]) -> None:
    array = _lookup(document, path)
    for index in reversed(range(len(array))):
        if array[index] not in items:
            del array[index]
    for index, item in enumerate(items):
        if index == len(array) or array[index] != item:
            array.insert(index, _literal(item))
    while len(array) > len(items):
        del array[len(items)]


def _detach_preambles(text: str) -> tuple[str, dict[KeyPath, str]]:
    """Split a TOML text into its body and its preambles, the comments and blank lines before table headers.

    The preambles are indexed by the key path of the header. The empty path holds the lines at the end of the
    text. tomlkit treats a preamble as part of the previous table, so it would add keys below the preamble and
    delete the preamble together with that table.
    """
    sections = _split_at_headers(text)
    body, preambles = "", {}
    for path, lines in sections.items():
        body_end = len(lines)
        while body_end and _is_comment_or_blank(lines[body_end - 1]):
            body_end -= 1
        body += "".join(lines[:body_end])
        preambles[path] = "".join(lines[body_end:])
    return body if not body or body.endswith("\n") else f"{body}\n", preambles


def _attach_preambles(body: str, preambles: dict[KeyPath, str]) -> str:
    """Reinsert the comments and blank lines that `_detach_preambles` removed from before the table headers.

    The comments that preceded a deleted table move to the next table.
    """
    sections = _split_at_headers(body)
    restored, orphaned = dict[KeyPath, str](), ""
    for path, preamble in preambles.items():
        if path in sections:
            restored[path], orphaned = orphaned + preamble, ""
        elif preamble.strip():
            orphaned += preamble
    text = ""
    for path, lines in sections.items():
        # Drop the blank lines that tomlkit adds around tables.
        while path in restored and lines and not lines[-1].strip():
            lines.pop()
        text += "".join(lines) + restored.get(path, "")
    return text


def _split_at_headers(text: str) -> dict[KeyPath, list[str]]:
    """Return the text's lines, grouped by the path of the table header that follows them."""
    lines = [f"{line}\n" for line in text.removesuffix("\n").split("\n")]
    headers = dict[int, KeyPath]()
    for path, number in find_lines(text).items():
        if lines[number - 1].lstrip().startswith("[") and len(path) > len(headers.get(number - 1, ())):
            headers[number - 1] = path
    sections, start = {}, 0
    for end, path in [*sorted(headers.items()), (len(lines), ())]:
        sections[path], start = lines[start:end], end
    return sections


def _is_comment_or_blank(line: str) -> bool:
    """Return whether a line is blank or a comment, and cannot be the end of a multi-line string."""
    return line.strip()[:1] in ("", "#") and '"""' not in line and "'''" not in line
