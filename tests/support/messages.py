"""Helpers that check a message by its id and fields, so that rewording the catalogue breaks no test.

Use `fields` where the test has the message itself. Use `english` or `shows` where it has only the text.
"""

import re
from string import Formatter
from typing import Any

from agent.i18n import texts


def find(source: object, id_: str) -> dict[str, Any] | None:
    """Return the fields of the first message with this id, at any depth, or None if there is none.

    `source` is a phrase, a notice, an event, a `Result`, a `Rejection`, or a list of these.
    """
    if isinstance(source, dict):
        if source.get("id") == id_:
            return {name: value for name, value in source.items() if name != "id"}
        nested = list(source.values())
    elif isinstance(source, (list, tuple)):
        nested = list(source)
    else:
        nested = [getattr(source, name) for name in ("notice", "phrase", "message") if hasattr(source, name)]
    return next((found for value in nested if (found := find(value, id_)) is not None), None)


def fields(source: object, id_: str) -> dict[str, Any]:
    """Return the fields of the first message with this id, and fail the test if there is none."""
    found = find(source, id_)
    assert found is not None, f"no message {id_!r} in {source!r}"
    return found


def english(id_: str, /, **values: object) -> str:
    """Return the English text of a message. An id outside `phrase` names its section: "headline.held"."""
    return _template(id_).format_map(values)


def opening(id_: str) -> str:
    """Return the English text of a message up to its first value."""
    text = _template(id_).partition("{")[0]
    assert text, f"the message {id_!r} starts with a value"
    return text


def shows(text: str, id_: str, /, **values: object) -> bool:
    """Return whether `text` contains the English text of a message. An omitted value matches anything."""
    parts = list(Formatter().parse(_template(id_)))
    unknown = values.keys() - {name for _, name, _, _ in parts}
    assert not unknown, f"the message {id_!r} has no fields {unknown}"
    pattern = "".join(
        re.escape(literal) + (re.escape(str(values[name])) if name in values else ".*" if name else "")
        for literal, name, _, _ in parts
    )
    return re.search(pattern, text, re.DOTALL) is not None


def _template(id_: str) -> str:
    section, _, name = id_.rpartition(".")
    return str(getattr(texts(), section or "phrase")[name])
