"""Conversion of a single TOML value to a typed Python value, driven by a type hint.

These type hints are supported:
- str, int, bool, float, Literal and Enum, which msgspec converts.
- Duration, a string such as "2s" that is converted to milliseconds.
- Path, which must be absolute because the agent has no meaningful working directory.
- HostPort, the address types of `ipaddress`, and unions of those address types.
- tuple[X, ...] for a list, and Mapping[str, X] for a table with arbitrary keys.

Each hint may be wrapped in `Annotated` with `msgspec.Meta` constraints, and may be optional (`| None`). TOML
has no null, so None can only be a default.
"""

import difflib
import json
import math
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, is_dataclass
from enum import Enum, EnumMeta
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_interface,
)
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NewType, Union, get_args, get_origin

from msgspec import Meta

from agent import decoding
from agent.config.errors import Problem
from agent.config.toml.durations import describe_duration, find_examples, parse_duration
from agent.config.toml.host_port import HostPort, parse_host_port
from agent.config.toml.positions import KeyPath, show_key
from agent.config.toml.spelling import fold, trim

Duration = NewType("Duration", int)  # Milliseconds.

_TYPE_NAMES: dict[Any, tuple[str, str]] = {  # Name and example of each type, for messages.
    str: ("a string", ""),
    int: ("an integer", ""),
    float: ("a number", ""),
    bool: ("true or false", ""),
    Duration: ("a duration", ""),  # The examples depend on the bounds.
    Path: ("an absolute path", '"/mnt/data"'),
    HostPort: ("a host and port", '"10.0.0.1:53", "[fd00::1]:443" or "proxy.example.com:3128"'),
    IPv4Address: ("an IPv4 address", '"10.0.3.4"'),
    IPv6Address: ("an IPv6 address", '"fd00::4"'),
    IPv4Interface: ("an IPv4 address with its prefix length", '"10.1.0.10/32"'),
    IPv6Interface: ("an IPv6 address with its prefix length", '"fd00::10/128"'),
    IPv4Network: ("an IPv4 network", '"10.1.0.0/16"'),
    IPv6Network: ("an IPv6 network", '"fd00::/64"'),
}
_IP_TYPES = (IPv4Address, IPv6Address, IPv4Interface, IPv6Interface, IPv4Network, IPv6Network)
MAX_LISTED_CHOICES = 10  # With more choices, an error suggests a similar one instead of listing all.
MANY_PROBLEMS = 50  # After this many errors, the search for similar resource tags is skipped.


@dataclass
class Problems:
    """Collector of validation errors, which drops duplicates. `lines` maps key paths to line numbers."""

    lines: dict[KeyPath, int]
    # The spelling to show for the last key of a path, where it differs. See `agent.config.aliases`.
    spellings: dict[KeyPath, str] = field(default_factory=dict)
    _found: dict[Problem, None] = field(default_factory=dict)

    def add(self, where: KeyPath, message: str) -> None:
        """Record a validation error at the key path `where`."""
        self._found[Problem(self.line_of(where), show_key(self.spelled(where)), message)] = None

    def spelled(self, where: KeyPath) -> KeyPath:
        """Return a key path in the spelling that the file uses, or should use."""
        return tuple(self.spellings.get(where[: depth + 1], key) for depth, key in enumerate(where))

    @property
    def has_many(self) -> bool:
        """Return whether there are so many errors that callers should skip "did you mean" suggestions.

        Fuzzy matching of a thousand wrong names against a thousand valid names would take seconds.
        """
        return len(self._found) >= MANY_PROBLEMS

    def line_of(self, where: KeyPath) -> int:
        """Return the line of a key path, falling back to its nearest enclosing table, and then to 0."""
        where = self.spelled(where)
        while where and where not in self.lines:
            where = where[:-1]
        return self.lines.get(where, 0)

    def sorted(self) -> list[Problem]:
        """Return all recorded errors, sorted by line."""
        return sorted(self._found)


def convert(hint: Any, value: Any, where: KeyPath, problems: Problems) -> Any:
    """Convert a TOML value to the type `hint`, or add an error to `problems` and return None."""
    alternatives, metas = unwrap(hint)
    if get_origin(alternatives[0]) is tuple:
        return _convert_list(hint, value, where, problems)
    if get_origin(alternatives[0]) is Mapping:
        return _convert_table(alternatives[0], value, where, problems)
    try:
        return _convert_scalar(alternatives, metas, value)
    except ValueError:  # This includes msgspec.ValidationError and the errors of ipaddress.
        problems.add(where, _mismatch_message(hint, value))
        return None


def is_valid(hint: Any, value: Any) -> bool:
    """Return whether a TOML value is a value of the scalar type `hint`."""
    try:
        _convert_scalar(*unwrap(hint), value)
    except ValueError:
        return False
    return True


def item_type(hint: Any) -> Any:
    """Return the type of the items of a list or a table, or `hint` itself if it is a scalar type."""
    first = unwrap(hint)[0][0]
    origin = get_origin(first)
    return get_args(first)[origin is Mapping] if origin in (tuple, Mapping) else hint


def unwrap(hint: Any) -> tuple[tuple[Any, ...], tuple[Meta, ...]]:
    """Split a type hint into its union members, excluding None, and all of its `Meta` annotations."""
    if get_origin(hint) is Annotated:
        inner, *annotations = get_args(hint)
        alternatives, metas = unwrap(inner)
        return alternatives, (
            *metas,
            *(annotation for annotation in annotations if isinstance(annotation, Meta)),
        )
    if get_origin(hint) not in (Union, UnionType):
        return (hint,), ()
    parts = [unwrap(part) for part in get_args(hint) if part is not NoneType]
    return tuple(alternative for part, _ in parts for alternative in part), tuple(
        meta for _, metas in parts for meta in metas
    )


def annotated(hint: Any, metas: tuple[Meta, ...]) -> Any:
    """Return `hint` wrapped in `Annotated` with `metas`, or unchanged if there are none."""
    return Annotated[(hint, *metas)] if metas else hint


def expected(hint: Any) -> str:
    """Describe the values that a type hint accepts, for error messages and the TOML reference.

    Examples: `an integer from 1 to 65535`, `an absolute path such as "/mnt/data"`.
    """
    alternatives, metas = unwrap(hint)
    first, title = alternatives[0], _meta_value(metas, "title")
    if get_origin(first) is tuple:
        return f"a list{_describe_size(metas, 'item')}, where each item is {expected(get_args(first)[0])}"
    if get_origin(first) is Mapping:
        return f"a table of the form {{ KEY = value, … }}, where each value is {expected(get_args(first)[1])}"
    if first not in _TYPE_NAMES and is_dataclass(first):
        return "a table, or for a pool the NAME of a [pool.NAME]"
    if get_origin(first) is Literal:
        return join_or(show(choice) for choice in get_args(first))
    if isinstance(first, EnumMeta):
        members: list[Enum] = list(first)
        return join_or(show(member) for member in members)
    text = title or join_or(_TYPE_NAMES[alternative][0] for alternative in alternatives)
    if title is None and len(alternatives) > 1 and first in _IP_TYPES:
        text = _TYPE_NAMES[first][0].replace("IPv4", "IP")
    if str in alternatives:
        text += _describe_size(metas, "character")
    text += _describe_bounds(metas, describe_duration if first is Duration else str)
    examples = _meta_value(metas, "examples")
    if first is Duration and not examples:
        examples = find_examples(_meta_value(metas, "ge") or 0, _meta_value(metas, "le"))
    example_text = (
        join_or(map(show, examples))
        if examples
        else join_or(filter(None, (_TYPE_NAMES[alternative][1] for alternative in alternatives)))
    )
    return f"{text} such as {example_text}" if example_text else text


def show(value: Any) -> str:
    """Format a value in TOML syntax for a message, abbreviating tables, long lists and long strings."""
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, dict):
        return "a table"
    if isinstance(value, list):
        simple = not any(isinstance(item, dict | list) for item in value)
        return (
            f"[{', '.join(map(show, value))}]"
            if simple and len(value) <= 5
            else f"a list of length {len(value)}"
        )
    text = json.dumps(value, ensure_ascii=False) if isinstance(value, str | bool) else str(value)
    return text if len(text) <= 60 else f"{text[:57]}…"


def join_or(choices: Iterable[str]) -> str:
    """Join choices into a phrase of the form `a`, `a or b`, or `a, b or c`."""
    *others, last = list(choices) or [""]
    return f"{', '.join(others)} or {last}" if others else last


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a suffix such as `; did you mean "nodes"?` if `word` resembles a known word, otherwise ""."""
    close = difflib.get_close_matches(word, list(known), n=1)
    return f"; did you mean {show(close[0])}?" if close else ""


def _convert_scalar(alternatives: tuple[Any, ...], metas: tuple[Meta, ...], value: Any) -> Any:
    if alternatives == (Duration,):
        return _check(int, metas, parse_duration(_string(value)))
    if alternatives == (Path,):
        return _absolute(_string(value))
    if alternatives == (HostPort,):
        return parse_host_port(_string(value))
    if alternatives[0] in _IP_TYPES:
        return _parse_ip(alternatives, _string(value))
    return _check(Union[alternatives], metas, value)  # noqa: UP007 (the union is built from a tuple)


def _convert_list(hint: Any, value: Any, where: KeyPath, problems: Problems) -> tuple[Any, ...] | None:
    (first, *_), metas = unwrap(hint)
    item_hint = get_args(first)[0]
    if not isinstance(value, list):
        is_item = item_type(item_hint) is item_hint and is_valid(item_hint, value)
        wanted = f"a list such as [{show(value)}]" if is_item else expected(hint)
        problems.add(where, f"expected {wanted}, but got {show(value)}")
        return None
    items = [convert(item_hint, item, (*where, i), problems) for i, item in enumerate(value)]
    try:
        _check(tuple[Any, ...], metas, items)
    except ValueError:
        problems.add(where, _mismatch_message(hint, value))
        return None
    return None if None in items else tuple(items)


def _convert_table(hint: Any, value: Any, where: KeyPath, problems: Problems) -> Mapping[str, Any] | None:
    if not isinstance(value, dict):
        problems.add(where, f"expected {expected(hint)}, but got {show(value)}")
        return None
    value_hint = get_args(hint)[1]
    values = {key: convert(value_hint, item, (*where, key), problems) for key, item in value.items()}
    return None if None in values.values() else values


def _check(hint: Any, metas: tuple[Meta, ...], value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(value)
    if isinstance(value, str) and "\0" in value:  # No path, argument or name can contain a NUL.
        raise ValueError(value)
    return decoding.convert(value, annotated(hint, metas))


def _string(value: Any) -> str:
    return decoding.convert(value, str)


def _absolute(text: str) -> Path:
    if not text.startswith("/") or "\0" in text:
        raise ValueError(text)
    return Path(text)


def _parse_ip(types: tuple[Any, ...], text: str) -> Any:
    for ip_type in types:
        try:
            parsed = ip_type(text)
        except ValueError:
            continue
        if "Interface" in ip_type.__name__ and "/" not in text:
            continue  # Without a prefix length, ipaddress would silently assume /32 or /128.
        return parsed
    raise ValueError(text)


def _mismatch_message(hint: Any, value: Any) -> str:
    """Return the error message for a value that does not match its type hint."""
    (first, *_), _ = unwrap(hint)
    if first is Duration and type(value) in (int, float, str):
        with_units = [f"{value}{unit}" for unit in ("ms", "s", "min", "h", "d")]
        if re.fullmatch(r"[0-9.]+", str(value)) and (valid := [t for t in with_units if is_valid(hint, t)]):
            return f"the duration {value} has no unit. Write it as {join_or(map(show, valid[:2]))}."
    if isinstance(value, str):
        if re.fullmatch(r"[0-9]{1,18}", value) and is_valid(hint, int(value)):
            return f"{show(value)} is a string. Write the number without quotes: {int(value)}"
        corrected = trim(value) if first is Path else fold(value)
        if corrected != value and is_valid(hint, corrected):
            return f"{show(value)} has extra spaces or full-width characters. Write {show(corrected)}."
    if isinstance(first, EnumMeta) and len(first) > MAX_LISTED_CHOICES and isinstance(value, str):
        members: list[Enum] = list(first)
        if suggestion := did_you_mean(value, (str(member.value) for member in members)):
            return f"unknown value {show(value)}{suggestion}"
    if first in (IPv4Network, IPv6Network) and isinstance(value, str):
        with suppress(ValueError):
            if is_valid(hint, network := str(ip_interface(value).network)):
                return (
                    f"expected a network address such as {show(network)}, with no host bits set, "
                    f"but got {show(value)}"
                )
    return f"expected {expected(hint)}, but got {show(value)}"


def _describe_bounds(metas: tuple[Meta, ...], format_bound: Any) -> str:
    low, high = _meta_value(metas, "ge"), _meta_value(metas, "le")
    if low is not None and high is not None:
        return f" from {format_bound(low)} to {format_bound(high)}"
    phrases = (("ge", "of at least"), ("gt", "above"), ("le", "of at most"), ("lt", "below"))
    return "".join(
        f" {phrase} {format_bound(bound)}"
        for name, phrase in phrases
        if (bound := _meta_value(metas, name)) is not None
    )


def _describe_size(metas: tuple[Meta, ...], unit: str) -> str:
    low, high = _meta_value(metas, "min_length"), _meta_value(metas, "max_length")
    bounds = (low and f"at least {low}", high and f"at most {high}")
    text = " and ".join(bound for bound in bounds if bound)
    return f" of {text} {unit}{'' if (high or low) == 1 else 's'}" if text else ""


def _meta_value(metas: tuple[Meta, ...], name: str) -> Any:
    """Return the first value of the attribute `name` that is set in any of `metas`, or None."""
    return next((value for meta in metas if (value := getattr(meta, name)) is not None), None)
