"""Values as JSON can hold them, to compare what two versions understand."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any

import msgspec

from tests.released.class_names import released_name


def plain(value: Any) -> Any:
    """Dataclasses and structs by their fields, enums by their members' names: the values are for the wire.

    A dataclass tells its kind too, so that two with the same fields aren't taken for each other.
    """
    match value:
        case Enum():
            return value.name
        case msgspec.Struct():
            return {
                field.encode_name: plain(getattr(value, field.name))
                for field in msgspec.structs.fields(value)
            }
        case bytes():
            return value.hex()
        case Mapping():
            return {str(plain(key)): plain(inner) for key, inner in value.items()}
        case list() | tuple():
            return [plain(inner) for inner in value]
        case set() | frozenset():
            return sorted(plain(inner) for inner in value)
        case None | bool() | int() | float() | str():
            return value
        case _ if is_dataclass(value):
            content = {each.name: plain(getattr(value, each.name)) for each in fields(value)}
            return {"kind": released_name(type(value)), **content}
        case _:
            return str(value)


def missing(now: Any, then: Any, where: str = "") -> list[str]:
    """What `then` says and `now` doesn't, by place. What `now` says besides is an addition, and no fault."""
    if isinstance(then, dict) and isinstance(now, dict):
        return [
            lack
            for name, value in then.items()
            for lack in (
                missing(now[name], value, f"{where}.{name}") if name in now else [f"{where}.{name} is gone"]
            )
        ]
    if isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        return [
            lack
            for number, (one, other) in enumerate(zip(now, then, strict=True))
            for lack in missing(one, other, f"{where}[{number}]")
        ]
    return [] if now == then else [f"{where}: {then!r} became {now!r}"]
