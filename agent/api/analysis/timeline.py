"""How a failover, a switchover or a start went: bars made from the notices of the node that took over."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from agent.api.reports import EventView, TimelineReport, TimelineStep
from agent.core.enums import REASONS

_CAUSES = {"owner-lost": "failover", "handed-over": "switchover"}  # by the reason for taking it
_WHY = {reason.word: text for reason, text in REASONS.items()}
_LOST, _SOUGHT, _TAKEN, _DENIED = "peer-lost", "ownership-sought", "ownership-taken", "ownership-denied"
_CONFIRMATION = "confirmation"
_FENCING, _FENCED, _NOT_FENCED = "fencing-peer", "peer-fenced", "fencing-failed"


class TimedStep(NamedTuple):
    """One bar, by the clock of the node that tells of it."""

    name: str
    began_ms: int
    ended_ms: int
    outcome: str = "ok"


def timelines(events: Sequence[EventView], limit: int) -> list[TimelineReport]:
    """The newest `limit`, newest first, from events oldest first."""
    return list(islice(_newest_first(events), limit))


def every_timeline(of_nodes: Iterable[Sequence[EventView]]) -> Generator[None, None, list[TimelineReport]]:
    """Those of several nodes, newest first; there may be thousands."""
    found = list[TimelineReport]()
    for events in of_nodes:
        for each in _newest_first(events):
            found.append(each)
            yield
    return sorted(found, key=lambda each: each.start_time, reverse=True)


def _newest_first(events: Sequence[EventView]) -> Iterator[TimelineReport]:
    """Without starts that never began."""
    starts = [index for index, each in enumerate(events) if each.kind == _SOUGHT]
    found = (_timeline(events, index) for index in reversed(starts))
    return (each for each in found if each.steps or each.cause != "start")


def until_owned(events: Sequence[EventView], sought: int) -> list[TimedStep]:
    """What led to a takeover, and ownership itself."""
    return _until_owned(*_story(events, sought))


def actions(events: Sequence[EventView]) -> Iterator[TimedStep]:
    """Every action of a kit."""
    for each in events:
        if each.kind == "action-finished":
            began_ms = each.at_ms - (each.took_ms or 0)
            yield TimedStep(f"{each.action} {each.tag}", began_ms, each.at_ms, each.outcome or "unknown")


def with_removal(timeline: TimelineReport, events: Sequence[EventView], since: float) -> TimelineReport:
    """The same from when another node began to stop the hierarchy, by the clocks on their walls."""
    removal = [
        (each.time - (each.took_ms or 0) / 1_000, each)
        for each in events
        if (each.kind, each.hierarchy) == ("action-finished", timeline.hierarchy)
        and each.node != timeline.node
        and since <= each.time <= timeline.start_time + timeline.total_ms / 1_000
    ]
    start = min([timeline.start_time, *(began for began, _ in removal)])
    later_ms = round((timeline.start_time - start) * 1_000)
    steps = [
        TimelineStep(
            name=f"{each.action} {each.tag}",
            start_ms=round((began - start) * 1_000),
            length_ms=each.took_ms or 0,
            outcome=each.outcome or "unknown",
        )
        for began, each in removal
    ]
    return replace(
        timeline,
        start_time=start,
        total_ms=later_ms + timeline.total_ms,
        steps=steps + [replace(each, start_ms=later_ms + each.start_ms) for each in timeline.steps],
    )


def _story(events: Sequence[EventView], sought: int) -> tuple[Sequence[EventView], Sequence[EventView]]:
    """What came before a node sought ownership, and from then on."""
    lost = _lost_before(events, sought)
    before = events[lost:sought] if lost is not None else ()
    later = (events[index] for index in range(sought + 1, len(events)))  # few are read: no copy of all
    return before, [events[sought], *_until_the_end(later, events[sought])]


def _timeline(events: Sequence[EventView], sought: int) -> TimelineReport:
    first = events[sought]
    before, after = _story(events, sought)
    steps = [*_until_owned(before, after), *actions(after)]
    steps.sort(key=lambda each: each.began_ms)
    start_ms, end_ms = min([first.at_ms, *(each.began_ms for each in steps)]), after[-1].at_ms
    return TimelineReport(
        hierarchy=first.hierarchy or "",
        node=first.node,
        cause=_CAUSES.get(first.reason or "", "start"),
        why=_WHY.get(first.reason or "", first.text),
        reason=first.reason,
        start_time=first.time - (first.at_ms - start_ms) / 1_000,
        total_ms=end_ms - start_ms,
        complete=after[-1].kind == "in-service",
        steps=[
            TimelineStep(
                name=each.name,
                start_ms=each.began_ms - start_ms,
                length_ms=each.ended_ms - each.began_ms,
                outcome=each.outcome,
            )
            for each in steps
        ],
    )


def _until_owned(before: Sequence[EventView], after: Sequence[EventView]) -> list[TimedStep]:
    first = after[0]
    return [
        *_silence(before),
        *_confirmation(before, first),
        *_fencing([*before, *after], first),
        *_ownership(after),
    ]


def _lost_before(events: Sequence[EventView], sought: int) -> int | None:
    """Where the loss of the owner is told that led to this, if that is what did."""
    first = events[sought]
    if first.reason != "owner-lost":
        return None
    for index in range(sought - 1, -1, -1):
        each = events[index]
        if each.peer == first.peer and each.kind in {_LOST, "peer-alive"}:
            same_boot = each.at_ms <= first.at_ms  # time begins anew with each boot
            return index if each.kind == _LOST and same_boot else None
    return None


def _until_the_end(events: Iterable[EventView], first: EventView) -> Iterator[EventView]:
    """What happened to the hierarchy, and to the lost owner, until it was in service or gone again."""
    at_ms = first.at_ms
    for each in events:
        fence = each.kind in {_FENCED, _NOT_FENCED} and each.peer == first.peer  # told of no hierarchy
        if each.hierarchy != first.hierarchy and not fence:
            continue
        if each.at_ms < at_ms or each.kind in {_SOUGHT, "out-of-service"}:
            return
        yield each
        at_ms = each.at_ms
        if each.kind == "in-service":
            return


def _silence(before: Sequence[EventView]) -> Iterator[TimedStep]:
    if before:
        lost = before[0]
        yield TimedStep(f"silence of {lost.peer}", lost.at_ms - (lost.took_ms or 0), lost.at_ms)


def _confirmation(before: Sequence[EventView], first: EventView) -> Iterator[TimedStep]:
    """From the question, an alarm, to its last answer."""
    told = [each for each in before if (each.kind, each.hierarchy) == (_CONFIRMATION, first.hierarchy)]
    if told:
        yield TimedStep("confirmation", told[0].at_ms, told[-1].at_ms)


def _fencing(story: Sequence[EventView], first: EventView) -> Iterator[TimedStep]:
    """From the first try to the evidence. Only a failure that reads otherwise than the last is told."""
    about = [each for each in story if each.peer is not None and each.peer == first.peer]
    began = next((each for each in about if each.kind == _FENCING), None)
    if began is None:
        return
    evidence = next((each for each in about if each.kind == _FENCED), None)
    failed = any(each.kind == _NOT_FENCED for each in about)
    outcome = "ok" if evidence is not None else "failed" if failed else "under way"
    yield TimedStep(f"fencing {first.peer}", began.at_ms, (evidence or story[-1]).at_ms, outcome)


def _ownership(after: Sequence[EventView]) -> Iterator[TimedStep]:
    for each in after:
        if each.kind in {_TAKEN, _DENIED}:
            yield TimedStep(
                "ownership", after[0].at_ms, each.at_ms, "ok" if each.kind == _TAKEN else "denied"
            )
