"""Generates sample values of any type with every field set, so that a recording covers the whole type."""

import re
import types
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal, NewType, Union, get_args, get_origin, get_type_hints

import msgspec


def samples(hint: Any, name: str = "it") -> Iterator[Any]:  # noqa: C901, PLR0912 (one case for each type)
    """Yield a sample for each member of a union, literal or enum, or one sample for any other type.

    The None member of a union is skipped. `name` is used as the value of a string.
    """
    if isinstance(hint, NewType):
        hint = hint.__supertype__
    origin, inner = get_origin(hint), get_args(hint)
    if origin is Annotated:
        yield from samples(inner[0], _matching(name, inner[1:]))
    elif origin in {Union, types.UnionType}:
        for member in inner:
            if member is not type(None):
                yield from samples(member, name)
    elif origin is Literal:
        yield from inner
    elif origin is tuple and inner[-1] is not Ellipsis:
        yield tuple(next(samples(member, name)) for member in inner)
    elif origin in {tuple, list, set, frozenset}:
        yield origin(samples(inner[0], name))
    elif origin is Sequence:
        yield list(samples(inner[0], name))
    elif origin in {dict, Mapping}:
        yield dict(zip(samples(inner[0], name), samples(inner[1], name), strict=False))
    elif isinstance(hint, type) and issubclass(hint, Enum):
        yield from hint
    elif is_dataclass(hint) or (isinstance(hint, type) and issubclass(hint, msgspec.Struct | tuple)):
        yield filled(hint)
    elif hint is msgspec.Raw:
        yield msgspec.Raw(b"{}")
    else:
        yield {Any: name, str: name, int: 7, float: 0.5, bool: True, bytes: b"bytes", Path: Path("/path")}[
            hint
        ]


def _matching(name: str, annotations: Sequence[Any]) -> str:
    """Return `name`, or else a path, unit, address or URL, whichever the annotations' patterns accept."""
    patterns = [item.pattern for item in annotations if isinstance(item, msgspec.Meta) and item.pattern]
    candidates = (name, f"/{name}", f"{name}.service", "10.1.0.10", "tcp://:80")
    return next((text for text in candidates if all(re.search(pattern, text) for pattern in patterns)), name)


def filled(kind: Any) -> Any:
    """Build a dataclass, struct or named tuple from the first sample of each of its fields."""
    hints = get_type_hints(kind, include_extras=True)
    if is_dataclass(kind):
        names = [field.name for field in fields(kind)]
    else:
        names = kind._fields if issubclass(kind, tuple) else kind.__struct_fields__
    # A field that nests the type in itself is left empty.
    empty = {name: get_origin(hints[name])() for name in names if kind in get_args(hints[name])}
    return kind(**empty, **{name: next(samples(hints[name], name)) for name in names if name not in empty})
