"""When a hierarchy was in service, when it wasn't, and when nobody can know: from the events of all nodes.

Keeps: what no agent watched is unknown, never "in service". A node's own events tell how it stood while its
agent lived; `agent-started` tells since when none had, and the last word of its peers tells it more exactly.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from agent.api.reports import AvailabilityView, EventView, SpanView

UP, FAILURE, PLANNED, UNKNOWN = "in-service", "failure", "planned", "unknown"
OFF = "off"  # of a node: it doesn't run the hierarchy, and that is nobody's fault
LATE_S = 60.0  # a power cut costs the disk the last half a minute of what says that an agent lived
_STOPS = {  # what begins to stop a hierarchy, and of which kind the time is until it runs again
    "move-begun": PLANNED,
    "failover-begun": FAILURE,
    "ownership-lost": FAILURE,
    "fencing-myself": FAILURE,
    "out-of-service": FAILURE,  # where nothing of these was told before
}

Events = Mapping[str, Sequence[EventView]]  # by node, oldest first


class _AgentLife(NamedTuple):
    """One life of a node's agent."""

    events: Sequence[EventView]
    until: float | None  # None: it goes on
    why: str = ""  # it ended
    lost: bool = False  # peers took the node for dead


class _Mark(NamedTuple):
    """How a hierarchy stands on a node from then on."""

    time: float
    node: str
    kind: str
    why: str = ""
    alive: bool = True  # the node's agent


class _Span(NamedTuple):
    since: float
    kind: str
    why: str


def availability(
    hierarchy: str, events: Events, silent: Collection[str], *, since: float, until: float
) -> AvailabilityView:
    """`silent`: the nodes that can't be asked for news."""
    marks = [mark for node in events for mark in _marks(hierarchy, node, list(_lives(node, events, silent)))]
    found = list(_views(_whole(marks), since, until))
    took_s = {kind: sum(each.length_s for each in found if each.kind == kind) for kind in _KINDS}
    known_s = sum(took_s[kind] for kind in (UP, FAILURE, PLANNED))
    return AvailabilityView(
        hierarchy=hierarchy,
        percent=100 * took_s[UP] / known_s if known_s else None,
        in_service_s=took_s[UP],
        failure_s=took_s[FAILURE],
        planned_s=took_s[PLANNED],
        unknown_s=took_s[UNKNOWN],
        spans=[each for each in found if each.kind != UP],
    )


_KINDS = (UP, FAILURE, PLANNED, UNKNOWN)


def _lives(node: str, events: Events, silent: Collection[str]) -> Iterator[_AgentLife]:
    own = events[node]
    begins = [index for index, each in enumerate(own) if each.kind == "agent-started" or not index]
    for begin, end in pairwise([*begins, len(own)]):
        its, next_start = own[begin:end], own[end] if end < len(own) else None
        if next_start is None and node not in silent:
            yield _AgentLife(its, None)
            continue
        until = max(its[-1].time, _began(next_start) if next_start is not None else 0.0)
        told = _last_words(node, events, until - LATE_S, next_start)
        if told is None:
            yield _AgentLife(its, until, f"no agent ran on {node}")
        else:
            yield _AgentLife(its, _began(told), f"{node}: {told.text}", told.kind == "peer-lost")


def _began(event: EventView) -> float:
    """Of a silence that the event ended or told."""
    return event.time - (event.took_ms or 0) / 1_000


def _last_words(node: str, events: Events, since: float, next_start: EventView | None) -> EventView | None:
    """How its peers told the end of a node's agent, if any did."""
    words = []
    for peer in events.keys() - {node}:
        about = (
            each
            for each in reversed(events[peer])
            if each.peer == node
            and each.kind in {"peer-lost", "peer-left", "peer-alive"}
            and (next_start is None or each.time < next_start.time)
        )
        last = next(about, None)
        if last is not None and last.kind != "peer-alive" and last.time >= since:
            words.append(last)
    return min(words, key=_began, default=None)


def _marks(hierarchy: str, node: str, lives: Sequence[_AgentLife]) -> Iterator[_Mark]:
    """In the order of time, but for clocks that were set."""
    kind = UNKNOWN  # how it stands when the next life begins
    for life, after in zip(lives, [*lives[1:], None], strict=False):
        start = life.events[0]
        booted = start.took_ms is not None and start.at_ms <= start.took_ms  # since the life before
        first = start.kind == "agent-started" and start.took_ms is None
        kind = OFF if booted or first else kind
        yield _Mark(start.time, node, kind, "it isn't known yet whether it runs")
        failed = set[str]()
        for event in _about(hierarchy, life):
            now, why = _after(event, kind, failed)
            if now != kind:
                yield _Mark(event.time, node, now, why)
            kind = OFF if event.kind in _STOPS else now
        if life.until is None:
            return
        if kind == OFF:
            yield _Mark(life.until, node, OFF, alive=False)
            continue
        went_on = (
            after is not None and next((each.kind for each in _about(hierarchy, after)), "") == "adopted"
        )
        ended = life.lost and not went_on
        yield _Mark(life.until, node, FAILURE if ended else UNKNOWN, life.why, alive=False)
        kind = OFF if ended else UNKNOWN


def _about(hierarchy: str, life: _AgentLife) -> Iterator[EventView]:
    """What it told of the hierarchy before its peers took it for dead."""
    return (
        each for each in life.events if each.hierarchy == hierarchy and each.time <= (life.until or each.time)
    )


def _after(event: EventView, kind: str, failed: set[str]) -> tuple[str, str]:
    """How the hierarchy stands on the node after the event, and why."""
    if event.kind in {"adopted", "in-service"}:
        failed.clear()
        return UP, ""
    if event.kind == "resource-failed" and event.tag is not None:
        failed.add(event.tag)
        in_maintenance = event.severity == "info"
        return PLANNED if in_maintenance else FAILURE, f"{event.tag}: {event.text}"
    if event.kind == "resource-recovered" and event.tag in failed:
        failed.remove(event.tag)
        return (UP, "") if not failed else (kind, "")
    if event.kind in _STOPS and kind != OFF:
        failed.clear()
        return _STOPS[event.kind], event.text
    return kind, ""


def _whole(marks: Sequence[_Mark]) -> Iterator[_Span]:
    """How it stands in the cluster. It runs on one node at a time, so whoever took it settles the others."""
    unseen = "no earlier event of it is known"
    here = {
        each.node: _Mark(0.0, each.node, UNKNOWN, f"{each.node}: {unseen}", alive=False) for each in marks
    }
    down = _Span(0.0, FAILURE, "it wasn't running when agents started")
    for time, together in groupby(sorted(marks, key=_time), key=_time):
        for mark in together:
            settled = mark.kind == UNKNOWN and here[mark.node].kind == OFF
            here[mark.node] = mark._replace(kind=OFF) if settled else mark
            if mark.kind == UP:
                others = {node: each._replace(kind=OFF) for node, each in here.items() if node != mark.node}
                here = {mark.node: mark, **others}
            elif mark.kind in {FAILURE, PLANNED}:
                down = _Span(time, mark.kind, mark.why)
        kinds = {each.kind for each in here.values()}
        unsure = next((each.why for each in here.values() if each.kind == UNKNOWN), None)
        if UP in kinds:
            yield _Span(time, UP, "")
        elif unsure is not None:
            yield _Span(time, UNKNOWN, unsure)
        elif not any(each.alive for each in here.values()):
            yield _Span(time, UNKNOWN, "no agent ran on any node")
        else:
            yield down._replace(since=time)


def _time(mark: _Mark) -> float:
    return mark.time


def _views(spans: Iterable[_Span], since: float, until: float) -> Iterator[SpanView]:
    """Within that time, each kind in one piece; the first reason stands for it."""
    pieces = [_Span(float("-inf"), UNKNOWN, "no events are kept of that time")]
    for span in spans:
        if span.kind != pieces[-1].kind:
            pieces.append(span)
    for piece, following in zip(pieces, [*pieces[1:], None], strict=True):
        end = following.since if following is not None else None
        length_s = min(until, end if end is not None else until) - max(since, piece.since)
        if length_s > 0:
            yield SpanView(
                since_time=max(since, piece.since),
                until_time=end,
                length_s=length_s,
                kind=piece.kind,
                why=piece.why,
            )
