"""What nodes may say to each other while agents of two versions work in one cluster.

A cluster is upgraded node by node, and an agent can't know what a word means that came after it. So each
says on its heartbeats which vocabulary it speaks. Keeps:
- the cluster's vocabulary is the smallest that any of its nodes was last heard to speak: a node that is down
  counts by what it spoke last, one that was never heard as one of the first release;
- a word or a field of a later vocabulary isn't said: in its place stands the nearest older word, or the
  field's default; a message or command isn't sent to a node that doesn't know it;
- a register is told whole, for nodes compare it. Whoever sets a later field of it asks first whether all
  nodes know it (`NodeContext.vocabulary`), and its default must be harmless: a node that doesn't know it
  drops it.

Whoever adds something that peers hear enters it below, with NEWEST, which rises with the first addition after
a release. `tests/released/test_vocabulary.py` fails for what isn't entered.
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

FIRST = 1  # of the first release, whose heartbeats don't say it
NEWEST = 2  # of this version
MAINTENANCE = 2  # the first that knows of it
LONG_VOTES = 2  # the first that reads the arbiter's record of an owner that is alone (`authority.alone`)
VOTER_LISTS = 2  # the first that minds by which voters that record is (`authority.voter_list`)

_T = TypeVar("_T")
_PLAIN: Final = frozenset({bool, int, str})  # most of a report: the same in every vocabulary


@dataclass(frozen=True)
class Word:
    """A later member of an enum that peers hear."""

    since: int  # vocabulary
    before: Enum | None  # what says it best in an older one; None: its field is optional, and says nothing


WORDS: dict[Enum, Word] = {
    Reason.PROMISED: Word(since=2, before=None),
    Reason.UNREACHED: Word(since=2, before=Reason.VOTES),
    Reason.ARBITER_BOUND: Word(since=2, before=Reason.VOTES),
    Reason.CAMPAIGNING: Word(since=2, before=None),
    Reason.MAINTENANCE: Word(since=2, before=None),
}
# Later fields of what peers hear: from which vocabulary of the cluster on they are said. FIRST: always; an
# agent that doesn't know them passes over them, and must miss nothing.
FIELDS: dict[tuple[type, str], int] = {
    (HierarchyReport, "touches"): FIRST,
    (HierarchyReport, "copies"): FIRST,
    (HierarchyReport, "failed"): FIRST,
    (HierarchyReport, "reach"): FIRST,
    (HierarchyReport, "yielded"): FIRST,
    (TrustReplica, "lose_writes_of"): FIRST,
    (Forward, "user"): FIRST,
    (Report, "maintenance"): FIRST,  # it is begun only where all know it, and may be ended by those who do
    (Report, "voter_list"): FIRST,  # it changes while agents run only where all know it
    (Report, "lacks_arbiter"): FIRST,
}
KINDS: dict[type, int] = {
    Question: 2,
    Told: 2,
    Maintain: MAINTENANCE,
}  # later messages and commands: since which vocabulary

# What a word of a later vocabulary is heard as, by its field. Senders avoid such words, but an agent that was
# put back to an older version may hear some until its own first heartbeat has arrived. None moves a service:
HEARD: Mapping[str, tuple[type[Enum], Enum | None]] = {
    "phase": (Phase, Phase.PROBING),  # only shown; neither stopped, running nor stuck. `probed` is told apart
    "state": (ResourceState, ResourceState.UNKNOWN),  # it says neither that it runs there nor that it failed
    "action": (Action, None),  # only shown
    "waits_for": (Reason, None),  # only shown: what a node waits for is its own business
    "holds": (Holds, Holds.UNKNOWN),
}


def common(speaks: int, others: list[int]) -> int:
    """What every node of a cluster knows, of which these were last heard to speak so."""
    return min([speaks, *others])


def said_in(vocabulary: int, value: _T) -> _T:
    """The same in the words of that vocabulary; the very same object if it lacks none."""
    return cast(_T, _said_in(vocabulary, value)) if vocabulary < NEWEST else value


def said_to(vocabulary: int, message: Message) -> Message | None:
    """The message for an agent that speaks so; None if it has no words for it.

    A command is said as it is or not at all: the nearest older words could mean something else.
    """
    command = message.command if isinstance(message, Forward) else None
    if any(KINDS.get(type(each), FIRST) > vocabulary for each in (message, command)):
        return None
    said = said_in(vocabulary, message)
    return said if said is message or command is None else None


def understood(content: Any) -> Any:
    """A report as it came in, decoded to dicts and lists, with each unknown word as `HEARD` has it."""
    match content:
        case dict():
            return {name: _understood(name, value) for name, value in content.items()}
        case list():
            return [understood(each) for each in content]
        case _:
            return content


def _understood(name: Any, value: Any) -> Any:
    if not isinstance(value, str) or name not in HEARD:
        return understood(value)
    words, instead = HEARD[name]
    if any(value == word.value for word in words):
        return value
    return instead.value if instead is not None else None


def _said_in(vocabulary: int, value: Any) -> Any:
    if value is None or type(value) in _PLAIN:
        return value
    if isinstance(value, Enum):
        word = WORDS.get(value)
        return value if word is None or word.since <= vocabulary else _said_in(vocabulary, word.before)
    if isinstance(value, tuple):
        said = tuple(_said_in(vocabulary, each) for each in value)
        return value if all(one is other for one, other in zip(said, value, strict=True)) else said
    if isinstance(value, Register):
        return value
    changed = dict[str, Any]()
    for field in _fields(value.__class__):
        now = getattr(value, field.name)
        known = FIELDS.get((type(value), field.name), FIRST) <= vocabulary
        then: Any = _said_in(vocabulary, now) if known else field.default
        if then is not now and then != now:
            changed[field.name] = then
    return replace(cast(Any, value), **changed) if changed else value


@cache
def _fields(kind: type) -> tuple[Field[Any], ...]:
    """Of a dataclass; what is none has none. Each report is gone through, for as long as an upgrade takes."""
    return fields(kind) if is_dataclass(kind) else ()
