"""Renders a history as text, with one line for each action and for each change of an observation."""

from collections.abc import Iterable, Iterator
from itertools import groupby

from tests.soak.checkers import Violation
from tests.soak.history import (
    Announcement,
    Command,
    Event,
    History,
    Note,
    Notice,
    Reset,
    Round,
    Status,
    Write,
)

MAX_OUTPUT_LINES, MAX_LINE_LENGTH = 8, 400


def render(history: History, violations: Iterable[Violation], start: float = 0.0) -> str:
    """Return the timeline since `start`."""
    lines = [*_describe_changes(history, start)]
    lines += [line for event in history.select(Event, start) for line in _describe(event)]
    lines += [(violation.at, f"VIOLATION of {violation.check}: {violation.text}") for violation in violations]
    lines.sort(key=lambda line: line[0])
    return "".join(f"{at:8.1f}  {text[:MAX_LINE_LENGTH]}\n" for at, text in lines)


def _describe_changes(history: History, start: float) -> Iterator[tuple[float, str]]:
    for node, writes in groupby(history.select(Write, start), lambda write: write.node):
        yield next(writes).start, f"client: served by {node}" if node else "client: NOT SERVED"
    shown = dict[str, str]()
    for status in history.select(Status, start):
        if (text := f"status on {status.node}: {status.health}; {status.summary}") != shown.get(status.node):
            shown[status.node] = text
            yield status.end, text


def _describe(event: Event) -> Iterator[tuple[float, str]]:
    match event:
        case Round():
            yield event.start, f"== {event.step}"
        case Command():
            yield event.start, f"{event.node}$ {event.text}"
            yield event.end, f"{event.node}: exit code {event.code}"
            for line in event.output.splitlines()[-MAX_OUTPUT_LINES:] if event.code else ():
                yield event.end, f"    {line}"
        case Announcement():
            yield event.end, f"announced by {event.source}: {event.downtime_s:.1f} s of downtime"
        case Reset():
            yield event.end, f"{event.node} has reset itself"
        case Notice():
            yield event.end, f"webhook: {event.text} {event.incident}"
        case Note():
            yield event.end, event.text
