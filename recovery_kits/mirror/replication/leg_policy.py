"""What to do about one node's leg: decided from what is seen; nothing is done here.

Keeps:
- a leg is detached only when it is agreed that its copy doesn't count: until then what is written waits;
- nothing is copied onto a leg before that either, for meanwhile it holds a mixture of old and new;
- a leg that is being copied to protects nobody yet: it holds writes up for half the time at most. Not less,
  for where a few packets are lost a full copy would begin anew again and again;
- a copy counts only while md says that it is in sync.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from agent.core.ids import Instant
from recovery_kits.mirror.md.sysfs import MemberState


class Member(Enum):
    """What md says of the leg."""

    ABSENT = "absent"
    COPYING = "copying"
    IN_SYNC = "in-sync"
    FAULTY = "faulty"


def member_of(found: MemberState | None) -> Member:
    """The same in one word; None: it isn't in the array."""
    if found is None:
        return Member.ABSENT
    if found.faulty or found.bad_blocks:  # a write to it failed: it isn't a copy any more
        return Member.FAULTY
    return Member.IN_SYNC if found.in_sync else Member.COPYING


class Usable(Enum):
    """Whether its copy may be used by whoever owns the hierarchy later."""

    NO = "no"  # agreed
    UNKNOWN = "unknown"  # anything else: it may be
    YES = "yes"  # agreed


class LegStep(Enum):
    """What comes next for a leg."""

    REST = "rest"
    EXCLUDE = "exclude"  # have it agreed that its copy doesn't count
    INCLUDE = "include"  # have it agreed that its copy is whole
    DETACH = "detach"  # fail and remove it, disconnect its network block device
    ATTACH = "attach"  # connect, copy what differs
    RECONNECT = "reconnect"  # a new connection for the dead one


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What is seen of a leg."""

    member: Member
    counted: Usable
    connected: bool  # there is a network block device for it
    link_dead: bool  # the kernel has lost its connection
    troubled_ms: int  # for how long requests have waited or the link has been dead; 0: all is well
    slow: bool  # it answers so late that an operator would rather do without it
    paused: bool  # an operator wants nothing to be copied to it
    afresh: bool  # it shall be detached and attached again
    may_try: bool  # the pause since the last try to connect is over


def patience_ms(member: Member, dead_after_ms: int) -> int:
    """For how long a leg may hold writes up."""
    return dead_after_ms if member is Member.IN_SYNC else dead_after_ms // 2


def decide(facts: Facts, dead_after_ms: int) -> LegStep:
    """The next step for a leg that shall not hold writes up for longer than `dead_after_ms`."""
    if facts.member is Member.ABSENT:
        return _absent(facts)
    unwanted = facts.paused or facts.afresh or facts.slow
    hangs = facts.troubled_ms >= patience_ms(facts.member, dead_after_ms)
    if unwanted or facts.member is Member.FAULTY or hangs:
        return LegStep.DETACH if facts.counted is Usable.NO else LegStep.EXCLUDE
    if facts.troubled_ms > 0:
        return LegStep.RECONNECT if facts.link_dead and facts.may_try else LegStep.REST
    if facts.member is Member.COPYING:
        return LegStep.REST if facts.counted is Usable.NO else LegStep.EXCLUDE
    return LegStep.REST if facts.counted is Usable.YES else LegStep.INCLUDE


def _absent(facts: Facts) -> LegStep:
    if facts.counted is not Usable.NO:
        return LegStep.EXCLUDE
    if facts.connected:
        return LegStep.DETACH
    return LegStep.ATTACH if facts.may_try and not facts.paused else LegStep.REST


class Retry:
    """When something that failed is tried again: soon at first, then less often."""

    def __init__(self, *pauses_ms: int) -> None:
        """After each failure in a row; the last one stays."""
        self._pauses_ms = pauses_ms
        self._failures = 0
        self._again_at = Instant(0)

    def may_try(self, now: Instant) -> bool:
        """Whether the pause is over."""
        return now >= self._again_at

    def failed(self, now: Instant) -> None:
        """A try failed: pause."""
        pause_ms = self._pauses_ms[min(self._failures, len(self._pauses_ms) - 1)]
        self._failures, self._again_at = self._failures + 1, Instant(now + pause_ms)

    def hold(self, until: Instant) -> None:
        """It isn't tried before."""
        self._again_at = until

    def over(self) -> None:
        """A try worked, or there is a reason to try at once."""
        self._failures, self._again_at = 0, Instant(0)
