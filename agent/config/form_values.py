"""Conversion between the content of a form's field and the TOML value of its key.

Invariants:
- A value is written in its normalized spelling.
- Free text is written exactly as it was typed.
- Text that is not a value of the field's type is written as a string, so that the validation reports it.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import Enum, EnumMeta
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from agent.config.toml.durations import normalize_duration
from agent.config.toml.reader import Parameter
from agent.config.toml.spelling import fold, trim
from agent.config.toml.values import Duration, is_valid, item_type, unwrap

Entry = str | list[str]  # The content of a field. An empty one means that the key is not set.


def choices_of(hint: Any) -> Sequence[Any]:
    """Return all values that a scalar or the items of a list can have, or nothing if the type is open."""
    first, *others = unwrap(item_type(hint))[0]
    if others or get_origin(unwrap(hint)[0][0]) is Mapping:
        return ()
    if isinstance(first, EnumMeta):
        return [member.value for member in list[Enum](first)]
    return (True, False) if first is bool else get_args(first) if get_origin(first) is Literal else ()


def to_text(value: Any) -> str:
    """Format a scalar TOML value, or None, for a field."""
    return "" if value is None else str(value).lower() if isinstance(value, bool) else str(value)


def to_entry(value: Any, hint: Any) -> Entry:
    """Convert a TOML value, or None, to the content of a field."""
    if item_type(hint) is hint:
        return to_text(value)
    if isinstance(value, dict):
        return [f"{key}={to_text(item)}" for key, item in value.items()]
    return [to_text(item) for item in value] if isinstance(value, list) else []


def from_entry(entry: Entry, parameter: Parameter, before: Any) -> Any:
    """Convert the content of a field to a TOML value, or to None if it is empty.

    An item that is also in `before`, the key's present value, keeps its spelling and its type.
    """
    if isinstance(entry, str):
        return _from_text(entry, parameter) if _normalize(entry, parameter) else None
    if get_origin(unwrap(parameter.hint)[0][0]) is tuple:
        items = {to_text(item): item for item in before} if isinstance(before, list) else {}
        # An empty string is significant in free text, such as the arguments of a command.
        texts = [text for text in entry if _is_free_text(parameter) or _normalize(text, parameter)]
        return [items.get(text, _from_text(text, parameter)) for text in texts] or None
    known = {(key, to_text(item)): item for key, item in before.items()} if isinstance(before, dict) else {}
    pairs = (item.partition("=")[::2] for item in entry)
    return {key: known.get((key, text), _from_text(text, parameter)) for key, text in pairs} or None


def _from_text(typed: str, parameter: Parameter) -> Any:
    text = _normalize(typed, parameter)
    types = unwrap(item_type(parameter.hint))[0]
    if str not in types:
        if {int, float} & set(types) and re.fullmatch(r"-?[0-9]{1,18}", text):
            return int(text)
        with suppress(ValueError):
            if float in types:
                return float(text)
            if Duration in types:
                normalized = normalize_duration(text)
                # The error for a duration outside the bounds quotes the user's own spelling.
                return normalized if is_valid(item_type(parameter.hint), normalized) else text
    return next((choice for choice in choices_of(parameter.hint) if to_text(choice) == text), text)


def _normalize(text: str, parameter: Parameter) -> str:
    """Remove from typed text what pasting or an input method has added, as far as its type allows."""
    if parameter.rule is not None:
        return parameter.rule.normalize(text)
    if _is_free_text(parameter):
        return text
    hint = item_type(parameter.hint)
    types = unwrap(hint)[0]
    if Path in types or trim(text).startswith("/"):  # This includes the path and the query of a URL.
        return trim(text)
    if str in types:  # A name, such as a label of a filesystem, may really have full-width characters.
        return trim(text) if is_valid(hint, trim(text)) or not is_valid(hint, fold(text)) else fold(text)
    return fold(text)


def _is_free_text(parameter: Parameter) -> bool:
    """Return whether a key takes arbitrary text, such as a command, instead of a name or an ID."""
    hint = item_type(parameter.hint)
    types, metas = unwrap(hint)
    if str not in types or parameter.rule is not None:
        return False
    if any(meta.pattern for meta in metas):
        return is_valid(hint, " any text ")
    return not (parameter.safe or parameter.suggest)
