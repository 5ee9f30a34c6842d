"""Core events and state as JSON lines, for the journal.

Every dataclass of a union names itself: `{"kind": "Tick", "at": 12}`.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import fields
from typing import Any, get_args, get_type_hints

import msgspec

from agent.core.effects import Effect
from agent.core.events import Event
from agent.core.messages import Command, Message
from agent.core.state import Candidacy, NodeState

_KINDS: dict[str, type[Any]] = {
    kind.__name__: kind for union in (Event, Message, Command) for kind in get_args(union)
}
_HINTS: dict[str, dict[str, Any]] = {name: get_type_hints(kind) for name, kind in _KINDS.items()}
_NAMES = {name: tuple(field.name for field in fields(kind)) for name, kind in _KINDS.items()}
_OF_CANDIDACY = tuple(field.name for field in fields(Candidacy))  # once a hierarchy's own
_NESTED = frozenset({"message", "command"})  # fields that hold one of a union
_PLAIN = {  # kinds without such fields, and how a line with one begins
    kind: f'{{"event":{{"kind":"{kind.__name__}",'.encode()
    for kind in get_args(Event)
    if _NESTED.isdisjoint(_NAMES[kind.__name__])
}


_encode = msgspec.json.Encoder().encode


class BadRecord(ValueError):
    """A line of a journal that can't be read."""


class Entry(msgspec.Struct, frozen=True):
    """One step: what happened, and a checksum of what the node decided."""

    event: dict[str, Any]
    decided: int = 0  # 0: nothing


class Header(msgspec.Struct, frozen=True):
    """The beginning of a journal: who wrote it, and everything the node knew."""

    kagemusha: str  # the agent's version
    state: NodeState


class _Writer(msgspec.Struct, frozen=True):
    kagemusha: str


def encode_entry(event: Event, effects: Sequence[Effect]) -> bytes:
    """One line, without its end."""
    decided = checksum(effects)
    if (beginning := _PLAIN.get(type(event))) is not None:  # nearly all: a heartbeat is one
        return b'%b%b,"decided":%d}' % (beginning, _encode(event)[1:], decided)
    return _encode(Entry(_tagged(event), decided))


def decode_entry(line: bytes) -> tuple[Event, int]:
    """The event of a line and its decisions' checksum; raises BadRecord."""
    try:
        entry = msgspec.json.decode(line, type=Entry)
        event: Event = _untagged(entry.event)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadRecord(str(error)) from error
    except (KeyError, TypeError) as error:
        raise BadRecord(f"not an event: {error}") from error
    return event, entry.decided


def encode_header(version: str, state: NodeState) -> bytes:
    """The first line, without its end."""
    return _encode(Header(version, state))


def decode_header(line: bytes) -> Header:
    """Of any version; raises BadRecord."""
    try:
        content = msgspec.json.decode(line)
        _rearrange(content)
        return msgspec.convert(content, Header)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadRecord(str(error)) from error


def _rearrange(header: Any) -> None:
    """Put what the first release wrote where it belongs in this version."""
    match header:
        case {"state": {"hierarchies": dict() as hierarchies, "quorum": {"seats": dict() as seats}}}:
            for life in hierarchies.values():
                if isinstance(life, dict) and "candidacy" not in life:
                    life["candidacy"] = {name: life.pop(name) for name in _OF_CANDIDACY if name in life}
                if isinstance(life, dict) and "past" not in life:
                    life["past"] = {"in_part": life.pop("in_part", False)}
                    life["ending"] = life.pop("stuck", False)
                if isinstance(life, dict) and life.pop("settled", False):
                    life["settled_at"] = life.get("begun")
            for seat in seats.values():
                if isinstance(seat, dict) and "let_go" in seat:
                    seat["ended"], seat["gave_up"] = seat.get("gave_up"), seat.pop("let_go")


def written_by(line: bytes) -> str:
    """The agent's version in a first line, whatever else stands there; "" if it names none."""
    try:
        return msgspec.json.decode(line, type=_Writer).kagemusha
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return ""


def checksum(effects: Sequence[Effect]) -> int:
    """The same for the same decisions, on every machine; never 0 unless there are none."""
    return zlib.crc32(repr(effects).encode()) | 1 if effects else 0


def _tagged(value: Any) -> dict[str, Any]:
    kind = type(value).__name__
    content = {
        name: _tagged(inner) if name in _NESTED else inner
        for name in _NAMES[kind]
        for inner in [getattr(value, name)]
    }
    return {"kind": kind, **content}


def _untagged(content: dict[str, Any]) -> Any:
    hints = _HINTS[content["kind"]]
    return _KINDS[content["kind"]](
        **{
            name: _untagged(inner) if name in _NESTED else msgspec.convert(inner, hints[name])
            for name, inner in content.items()
            if name != "kind"
        }
    )
