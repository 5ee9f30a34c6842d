"""When something that passes its checks is better begun anew: it is old or slow, or its memory grows.

Keeps: what nobody can tell is no breach; nothing is begun anew more often than the file allows, nor for
ever if that doesn't help.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum

from agent.core.ids import HierarchyId
from agent.core.phrases import Phrase, say


class PolicyMode(Enum):
    """What becomes of a breach."""

    MONITOR = "monitor"  # people are told
    SUPERVISED = "supervised"  # an operator is asked
    AUTOMATIC = "automatic"  # it is begun anew


class Reaction(Enum):
    """How a hierarchy begins anew; an instance of a pool always starts where it was."""

    SWITCH_OVER = "switch-over"  # on another node
    RESTART = "restart"  # where it is


@dataclass(frozen=True, kw_only=True)
class Policy:
    """[health.NAME]"""

    name: str
    of: tuple[HierarchyId, ...]  # pools and hierarchies
    older_than_ms: int | None = None
    requests_above: int | None = None
    memory_above: int | None = None  # percent of what it may have
    slower_than_ms: int | None = None
    lasting_ms: int = 300_000  # of the two before this
    mode: PolicyMode = PolicyMode.MONITOR
    reaction: Reaction = Reaction.SWITCH_OVER
    restarts_most: int = 3  # in a row that don't help: it isn't well for `restart_every_ms` after any of them
    restart_every_ms: int = 3_600_000  # between two


@dataclass(frozen=True, kw_only=True)
class Figures:
    """Of one instance, or of a hierarchy in service; None: unknown."""

    age_ms: int | None = None
    memory: float | None = None  # percent
    requests: int | None = None  # that it got since it began
    answer_ms: int | None = None  # until it answers, on average


@dataclass(frozen=True, kw_only=True)
class HealthRecord:
    """What is known of one policy and one thing that it is about."""

    full_since_ms: int | None = None  # it has had too much memory
    slow_since_ms: int | None = None
    unwell_ms: int = 0  # since 1970: when it last had too much, was slow, or nobody could tell
    restarted_ms: int = 0  # the same of its new start; 0: never
    in_a_row: int = 0


def seen(policy: Policy, record: HealthRecord, figures: Figures, at_ms: int) -> HealthRecord:
    """With the newest figures."""
    is_full = _exceeds(figures.memory, policy.memory_above)
    is_slow = _exceeds(figures.answer_ms, policy.slower_than_ms)
    is_well = _is_within(figures.memory, policy.memory_above) and _is_within(
        figures.answer_ms, policy.slower_than_ms
    )
    unwell_ms = record.unwell_ms if is_well else at_ms
    helped = at_ms - max(unwell_ms, record.restarted_ms) >= policy.restart_every_ms
    return replace(
        record,
        full_since_ms=(record.full_since_ms or at_ms) if is_full else None,
        slow_since_ms=(record.slow_since_ms or at_ms) if is_slow else None,
        unwell_ms=unwell_ms,
        in_a_row=0 if helped else record.in_a_row,
    )


def breach(policy: Policy, record: HealthRecord, figures: Figures, at_ms: int) -> Phrase | None:
    """What is wrong by a policy, if anything is."""
    lasting_ms = policy.lasting_ms
    if record.full_since_ms is not None and at_ms - record.full_since_ms >= lasting_ms:
        return say("breach-memory", percent=policy.memory_above or 0, seconds=lasting_ms // 1_000)
    if record.slow_since_ms is not None and at_ms - record.slow_since_ms >= lasting_ms:
        return say("breach-slow", ms=policy.slower_than_ms or 0, seconds=lasting_ms // 1_000)
    if _exceeds(figures.requests, policy.requests_above):
        return say("breach-requests", count=policy.requests_above or 0)
    if policy.older_than_ms is not None and _exceeds(figures.age_ms, policy.older_than_ms):
        return say("breach-age", minutes=policy.older_than_ms // 60_000)
    return None


def _exceeds(figure: float | None, most: float | None) -> bool:
    return figure is not None and most is not None and figure > most


def _is_within(figure: float | None, most: float | None) -> bool:
    """Is it certain?"""
    return most is None or (figure is not None and figure <= most)


def is_due(policy: Policy, record: HealthRecord, at_ms: int) -> bool:
    """Has it had its time since the last new start?"""
    return not record.restarted_ms or at_ms - record.restarted_ms >= policy.restart_every_ms


def is_hopeless(policy: Policy, record: HealthRecord) -> bool:
    """New starts don't help it."""
    return record.in_a_row >= policy.restarts_most


def restarted(record: HealthRecord, at_ms: int) -> HealthRecord:
    """It is being begun anew; for its age or its requests that needn't help."""
    was_unwell = record.full_since_ms is not None or record.slow_since_ms is not None
    return HealthRecord(restarted_ms=at_ms, in_a_row=record.in_a_row + was_unwell)
