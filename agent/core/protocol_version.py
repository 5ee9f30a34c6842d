"""Protocol version negotiation, which lets agents of different releases work in one cluster.

A cluster is upgraded one node at a time, and an agent cannot interpret values that were added after its
release. Each agent therefore announces its protocol version (the field `vocabulary`) in its heartbeats.

Invariants:
- The cluster's version is the lowest version that any node last announced. A node that is down counts with
  its last known version, and a node that has never been reached counts as the first release.
- An enum value or field of a newer version is not sent. It is replaced by the closest older value or by the
  field's default.
- A message or command is not sent to a node that does not know its type.
- A register is always sent unchanged, because nodes compare registers. Code that sets a newer field of a
  register must first check that all nodes know it (`NodeContext.protocol_version`). The field's default must
  be safe, because a node that does not know the field drops it.

Register every addition that peers can receive in the tables below, under `CURRENT_VERSION`. Increment that
constant with the first addition after a release. `tests/released/test_vocabulary.py` fails if an addition is
not registered.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import Field, dataclass, fields, is_dataclass, replace
from enum import Enum
from functools import cache
from typing import Any, Final, TypeVar, cast

from agent.core.enums import Action, Holds, Phase, Reason, ResourceState
from agent.core.messages import (
    Forward,
    HierarchyReport,
    Maintain,
    Message,
    Question,
    Register,
    Report,
    Told,
    TrustReplica,
)

FIRST = 1  # the version of the first release, whose heartbeats announce none
NEWEST = 3  # the version of this agent
MAINTENANCE = 2  # the first version that supports maintenance
# The first version that reads an extended lease from the arbiter's record (`authority.extended_lease`).
LONG_VOTES = 2
# The first version that checks the voter list in the arbiter's record (`authority.membership`).
VOTER_LISTS = 2
KEY_ALIASES = 3  # the first version that reads the key spellings of `agent.config.aliases`

_T = TypeVar("_T")
# Types that are the same in every version; they make up most of a report.
_PLAIN: Final = frozenset({bool, int, str})


@dataclass(frozen=True)
class Word:
    """The protocol version that introduced an enum member, and the member to send to older peers instead."""

    since: int  # protocol version
    before: Enum | None  # the closest older member; None leaves the optional field empty


WORDS: dict[Enum, Word] = {
    Reason.PROMISED: Word(since=2, before=None),
    Reason.UNREACHED: Word(since=2, before=Reason.VOTES),
    Reason.ARBITER_BOUND: Word(since=2, before=Reason.VOTES),
    Reason.CAMPAIGNING: Word(since=2, before=None),
    Reason.MAINTENANCE: Word(since=2, before=None),
}
# Fields added after the first release, with the lowest cluster version in which they are sent. A field with
# `FIRST_VERSION` is always sent, so it must be safe for an older agent to ignore it.
FIELDS: dict[tuple[type, str], int] = {
    (HierarchyReport, "touches"): FIRST,
    (HierarchyReport, "copies"): FIRST,
    (HierarchyReport, "failed"): FIRST,
    (HierarchyReport, "reach"): FIRST,
    (HierarchyReport, "yielded"): FIRST,
    (TrustReplica, "lose_writes_of"): FIRST,
    (Forward, "user"): FIRST,
    # Maintenance starts only if all nodes support it, but any node that supports it may end it.
    (Report, "maintenance"): FIRST,
    (Report, "voter_list"): FIRST,  # The list changes at run time only if all nodes support it.
    (Report, "lacks_arbiter"): FIRST,
}
# Message and command types added after the first release, with the version that introduced them.
KINDS: dict[type, int] = {
    Question: 2,
    Told: 2,
    Maintain: MAINTENANCE,
}

# The replacement for an unknown enum value in a received report, by field name. Senders avoid such values,
# but a downgraded agent may receive some until its first heartbeat has reached them. No replacement can cause
# a service to move.
HEARD: Mapping[str, tuple[type[Enum], Enum | None]] = {
    # Only displayed. PROBING implies neither stopped, running nor stuck, and `probed` is a separate field.
    "phase": (Phase, Phase.PROBING),
    "state": (ResourceState, ResourceState.UNKNOWN),  # implies neither running nor failed
    "action": (Action, None),  # only displayed
    "waits_for": (Reason, None),  # only displayed; no peer acts on it
    "holds": (Holds, Holds.UNKNOWN),
}


def common(speaks: int, others: list[int]) -> int:
    """Return the highest protocol version that this node and all its peers support."""
    return min([speaks, *others])


def said_in(vocabulary: int, value: _T) -> _T:
    """Return `value` converted to an older protocol version, or the same object if nothing has to change."""
    return cast(_T, _said_in(vocabulary, value)) if vocabulary < NEWEST else value


def said_to(vocabulary: int, message: Message) -> Message | None:
    """Return `message` converted to a peer's protocol version, or None if that version cannot express it.

    A command is sent unchanged or not at all, because the closest older values could change its meaning.
    """
    command = message.command if isinstance(message, Forward) else None
    if any(KINDS.get(type(part), FIRST) > vocabulary for part in (message, command)):
        return None
    converted = said_in(vocabulary, message)
    return converted if converted is message or command is None else None


def understood(content: Any) -> Any:
    """Replace unknown enum values in a received report with those from `UNKNOWN_VALUE_FALLBACKS`.

    `content` is the report decoded to dicts and lists.
    """
    match content:
        case dict():
            return {name: _understood(name, value) for name, value in content.items()}
        case list():
            return [understood(item) for item in content]
        case _:
            return content


def _understood(name: Any, value: Any) -> Any:
    if not isinstance(value, str) or name not in HEARD:
        return understood(value)
    enum_type, fallback = HEARD[name]
    if any(value == member.value for member in enum_type):
        return value
    return fallback.value if fallback is not None else None


def _said_in(vocabulary: int, value: Any) -> Any:
    if value is None or type(value) in _PLAIN:
        return value
    if isinstance(value, Enum):
        addition = WORDS.get(value)
        return (
            value
            if addition is None or addition.since <= vocabulary
            else _said_in(vocabulary, addition.before)
        )
    if isinstance(value, tuple):
        converted = tuple(_said_in(vocabulary, item) for item in value)
        return value if all(new is old for new, old in zip(converted, value, strict=True)) else converted
    if isinstance(value, Register):
        return value
    changed = dict[str, Any]()
    for field in _fields(value.__class__):
        current = getattr(value, field.name)
        is_supported = FIELDS.get((type(value), field.name), FIRST) <= vocabulary
        downgraded: Any = _said_in(vocabulary, current) if is_supported else field.default
        if downgraded is not current and downgraded != current:
            changed[field.name] = downgraded
    return replace(cast(Any, value), **changed) if changed else value


@cache
def _fields(kind: type) -> tuple[Field[Any], ...]:
    """Return the fields of a dataclass, or () for any other type.

    The result is cached because every report is traversed for as long as an upgrade lasts.
    """
    return fields(kind) if is_dataclass(kind) else ()
