"""A TOML editor that preserves comments, layout and line endings, built on tomlkit.

Invariants:
- Every edit is verified with tomllib: the new text has exactly the old values plus that edit. tomlkit alone
  can write a wrong text when dotted keys and table headers are mixed.
"""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial, reduce
from operator import getitem
from typing import Any

from agent.config.toml.positions import Where, find_lines, quoted, show_key


class ConfigEditError(Exception):
    """The edit cannot be made. The message says what the operator can do."""


class TomlEditor:
    """Applies a sequence of edits to one valid TOML text. The edits raise ConfigEditError."""

    def __init__(self, text: str) -> None:
        self.values = tomllib.loads(text)  # follows the edits
        self._crlf = "\r\n" in text and "\n" not in text.replace("\r\n", "")
        self._body, self._preambles = _detach_preambles(text.replace("\r\n", "\n") if self._crlf else text)

    def text(self) -> str:
        """Return the edited text."""
        text = _attach_preambles(self._body, self._preambles)
        return text.replace("\n", "\r\n") if self._crlf else text

    def set(self, path: Where, value: str | Sequence[str]) -> None:
        """Set a value, and create the tables above it that are missing."""
        table, depth = self.values, 0
        for key in map(str, path[:-1]):
            depth += key in table
            table = table.setdefault(key, {})
        table[str(path[-1])] = value if isinstance(value, str) else list(value)
        assign = partial(_assign, path=path, depth=depth, value=value)
        dotted = [partial(_add_dotted, path=path, depth=at, value=value) for at in range(depth, -1, -1)]
        self._apply(path, [assign, *dotted] if depth == len(path) - 1 else [*dotted, assign])

    def set_list(self, path: Where, items: Sequence[str]) -> None:
        """Set a list of strings. If the list exists, its remaining items keep their comments."""
        try:
            current = _lookup(self.values, path)
        except KeyError:
            self.set(path, items)
            return
        current[:] = items
        self._apply(path, [partial(_update_array, path=path, items=items)])

    def delete(self, path: Where) -> None:
        """Delete an existing key or table."""
        del _lookup(self.values, path[:-1])[path[-1]]
        self._apply(path, [lambda document: _lookup(document, path[:-1]).pop(path[-1])])

    def _apply(self, path: Where, edits: Iterable[Callable[[Any], object]]) -> None:
        """Keep the first of several equivalent edits that produces the expected values."""
        import tomlkit  # noqa: PLC0415 (the agent rarely edits, and should not pay for the import)

        for edit in edits:
            with suppress(tomlkit.exceptions.TOMLKitError, ValueError, _NotApplicableError):
                document = tomlkit.parse(self._body)
                edit(document)
                body = document.as_string()
                if tomllib.loads(body) == self.values:
                    self._body = body
                    return
        raise ConfigEditError(
            f"cannot edit {show_key(path)} automatically: change it in a copy of the file, and run "
            "kage config apply FILE"
        )


class _NotApplicableError(Exception):
    """This way of editing does not fit the way the table is written."""


def _lookup(root: Any, path: Where) -> Any:
    return reduce(getitem, path, root)


def _literal(value: str | Sequence[str], inside: Where = ()) -> Any:
    """Return a tomlkit value, wrapped in one inline table for each key of `inside`."""
    import tomlkit  # noqa: PLC0415

    text = quoted(value) if isinstance(value, str) else f"[{', '.join(map(quoted, value))}]"
    for key in reversed(inside):
        text = f"{{ {show_key((key,))} = {text} }}"
    return tomlkit.value(text)


def _assign(document: Any, *, path: Where, depth: int, value: str | Sequence[str]) -> None:
    """Assign to the deepest existing table, which is `path[:depth]`."""
    import tomlkit  # noqa: PLC0415

    table = _lookup(document, path[:depth])
    if isinstance(table, tomlkit.items.Table) and table.is_super_table():
        table.trivia.comment_ws = table.trivia.comment = ""  # its new header would repeat its first child's
    table[path[depth]] = _literal(value, path[depth + 1 :])


def _add_dotted(document: Any, *, path: Where, depth: int, value: str | Sequence[str]) -> None:
    """Add the rest of the path as one dotted key to the table `path[:depth]`, which must have a header."""
    import tomlkit  # noqa: PLC0415

    table = _lookup(document, path[:depth])
    if depth and (not isinstance(table, tomlkit.items.Table) or table.is_super_table()):
        raise _NotApplicableError
    table.append(tomlkit.key([str(key) for key in path[depth:]]), _literal(value))


def _update_array(document: Any, *, path: Where, items: Sequence[str]) -> None:
    array = _lookup(document, path)
    for index in reversed(range(len(array))):
        if array[index] not in items:
            del array[index]
    for index, item in enumerate(items):
        if index == len(array) or array[index] != item:
            array.insert(index, _literal(item))
    while len(array) > len(items):
        del array[len(items)]


def _detach_preambles(text: str) -> tuple[str, dict[Where, str]]:
    """Take out the comments and blank lines before each table header, and at the end (the empty path).

    tomlkit counts these lines as part of the previous table. It would add keys below them, and delete them
    together with that table.
    """
    sections = _split_at_headers(text)
    body, preambles = "", {}
    for path, lines in sections.items():
        kept = len(lines)
        while kept and _is_comment_or_blank(lines[kept - 1]):
            kept -= 1
        body += "".join(lines[:kept])
        preambles[path] = "".join(lines[kept:])
    return body if not body or body.endswith("\n") else f"{body}\n", preambles


def _attach_preambles(body: str, preambles: dict[Where, str]) -> str:
    """Put the preambles back. The comments before a deleted table move to the next table."""
    sections = _split_at_headers(body)
    restored, orphaned = dict[Where, str](), ""
    for path, preamble in preambles.items():
        if path in sections:
            restored[path], orphaned = orphaned + preamble, ""
        elif preamble.strip():
            orphaned += preamble
    text = ""
    for path, lines in sections.items():
        while path in restored and lines and not lines[-1].strip():  # tomlkit adds blank lines around tables
            lines.pop()
        text += "".join(lines) + restored.get(path, "")
    return text


def _split_at_headers(text: str) -> dict[Where, list[str]]:
    """Return the text's lines, grouped by the path of the table header that follows them."""
    lines = [f"{line}\n" for line in text.removesuffix("\n").split("\n")]
    headers = dict[int, Where]()
    for path, number in find_lines(text).items():
        if lines[number - 1].lstrip().startswith("[") and len(path) > len(headers.get(number - 1, ())):
            headers[number - 1] = path
    sections, start = {}, 0
    for end, path in [*sorted(headers.items()), (len(lines), ())]:
        sections[path], start = lines[start:end], end
    return sections


def _is_comment_or_blank(line: str) -> bool:
    """Return whether a line is neither a value nor possibly the end of a multi-line string."""
    return line.strip()[:1] in ("", "#") and '"""' not in line and "'''" not in line
