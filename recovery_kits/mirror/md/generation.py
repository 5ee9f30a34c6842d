"""The generation mark, which shows that a leg has gone back in time, and the rule that compares two marks.

md's event counter stands still in a healthy mirror, and its bitmap forgets what every leg has received. The
source therefore writes a rising number to the in-sync legs, in two phases: it first writes the number to all
of them, and then confirms on each that the others have it. The mark is a sector that md never writes.

Invariants:
- A leg confirms a number for another leg only after that leg has durably stored it as `shared`.
- `shared` never falls, and stands still while a leg is alone. Numbers that advanced independently are
  therefore never compared, and no crash or earlier release can make an unforced leg look rolled back.
- A mark is valid only on the leg whose UUID it contains. A full resync gives a leg a new UUID.
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum
from uuid import UUID

from recovery_kits.mirror.md.superblock import SECTOR, SUPERBLOCK_AT

MARK_AT = SUPERBLOCK_AT - 3 * SECTOR
_MAGIC = b"KAGEMUSHA-GEN 1\n"
_HEADER = struct.Struct("<16s16sQQ?7x")
_ENTRY = struct.Struct("<16sQ")
_MAX_ENTRIES = 16


@dataclass(frozen=True)
class GenerationMark:
    """The content of a generation mark. The defaults describe a leg that has none."""

    leg: UUID
    number: int = 0
    shared: int = 0  # the last number that was written to another leg too
    is_forced: bool = False  # An operator has chosen this data over that of a leg that is still absent.
    confirmed: tuple[tuple[UUID, int], ...] = ()  # the number that each leg has reached, newest first


class Rollback(Enum):
    """The leg that has gone back in time."""

    NONE = "none"
    SOURCE = "source"
    TARGET = "target"


def find_rollback(source: GenerationMark, target: GenerationMark) -> Rollback:
    """Return which leg lacks a generation that the other leg has confirmed for it."""
    # A second restored leg raises `shared`, so a forced source counts only what it confirmed for this target.
    # An interrupted second phase can then cause a needless full resync, but no refusal.
    reached = dict(source.confirmed).get(target.leg, 0) if source.is_forced else source.shared
    if dict(target.confirmed).get(source.leg, 0) > reached:
        return Rollback.SOURCE
    if dict(source.confirmed).get(target.leg, 0) > target.shared:
        return Rollback.TARGET
    return Rollback.NONE


def plan_phases(
    marks: Mapping[str, GenerationMark], minimum: int, *, is_forced: bool
) -> list[dict[str, GenerationMark]]:
    """Return the marks of the next generation by node, for each phase. `marks` are those of the in-sync legs.

    All marks of a phase must be durable before the next phase starts.
    """
    number = max(minimum, *(mark.number + 1 for mark in marks.values()))
    first = {node: replace(mark, number=number, is_forced=is_forced) for node, mark in marks.items()}
    if len(marks) == 1:
        return [first]
    first = {node: replace(mark, shared=number) for node, mark in first.items()}
    reached = {mark.leg: number for mark in marks.values()}

    def confirm(mark: GenerationMark) -> GenerationMark:
        absent = (entry for entry in mark.confirmed if entry[0] not in reached)
        return replace(mark, confirmed=(*reached.items(), *absent)[:_MAX_ENTRIES])

    return [first, {node: confirm(mark) for node, mark in first.items()}]


def parse_mark(head: bytes, leg: UUID) -> GenerationMark:
    """Return the mark in the first block of the leg with the UUID `leg`."""
    magic, owner, number, shared, is_forced = _HEADER.unpack_from(head, MARK_AT)
    if (magic, owner) != (_MAGIC, leg.bytes):
        return GenerationMark(leg)
    entries = _ENTRY.iter_unpack(head[MARK_AT + _HEADER.size :][: _MAX_ENTRIES * _ENTRY.size])
    confirmed = tuple((UUID(bytes=other), reached) for other, reached in entries if reached)
    return GenerationMark(leg, number, shared, is_forced, confirmed)


def encode_mark(mark: GenerationMark) -> bytes:
    """Return the sector that stores `mark`."""
    header = _HEADER.pack(_MAGIC, mark.leg.bytes, mark.number, mark.shared, mark.is_forced)
    entries = b"".join(_ENTRY.pack(leg.bytes, number) for leg, number in mark.confirmed)
    return (header + entries).ljust(SECTOR, b"\0")
