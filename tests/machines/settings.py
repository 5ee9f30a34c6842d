"""Apply overrides, given as dotted keys, to the text of a cluster.toml."""

import json
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

Settings = Mapping[str, Any]  # For example {"cluster.preset": "fast"}. The value None deletes the key.


def overlay(text: str, *changes: Settings) -> str:
    """Return the TOML text with each of `changes` applied in order. Comments are not preserved."""
    document = tomllib.loads(text)
    for change in changes:
        for dotted, value in change.items():
            *tables, key = dotted.split(".")
            table = document
            for name in tables:
                table = table.setdefault(name, {})
            if value is None:
                table.pop(key, None)
            else:
                table[key] = value
    return "\n".join(_lines(document)) + "\n"


def _lines(table: Mapping[str, Any], name: str = "") -> Iterator[str]:
    yield from (f"{key} = {_value(value)}" for key, value in table.items() if not isinstance(value, dict))
    for key, value in table.items():
        if isinstance(value, dict):
            inner = f"{name}.{key}" if name else key
            if any(not isinstance(item, dict) for item in value.values()):
                yield f"\n[{inner}]"
            yield from _lines(value, inner)


def _value(value: Any) -> str:
    # For these value types, JSON syntax is also valid TOML.
    return json.dumps(list(value) if isinstance(value, tuple) else value)
