"""`kage replay`: walk an incident again, decision by decision, from a journal."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from agent import version
from agent.core.effects import CancelAction, Effect, FenceMyself, Notify, Send, StartAction
from agent.core.events import Event, HeartbeatHeard, Tick
from agent.core.node import Node
from agent.i18n import texts
from agent.storage.journal_codec import (
    CHECKSUM_VERSION,
    BadRecord,
    Header,
    checksum,
    decode_entry,
    decode_header,
    tag_of,
    written_by,
)

DIFFERENT = "!! this version decides differently from the agent"
NOT_COMPARABLE = (
    "(the decisions below are this version's and cannot be compared with the agent's, because the journal "
    "has another kind of checksum; to compare them, replay it with the version that wrote it)"
)


class ReplayError(Exception):
    """The file is no journal, or can't be replayed; says which line."""


def replay(path: Path) -> Iterator[str]:
    """Run the core on the recorded events, and yield each decision and its cause as a line of text.

    Mark each step in which this version decides differently from the agent. If the journal has another
    checksum version, state once that decisions cannot be compared. Raise ReplayError for an unreadable file.
    """
    number, first = 1, b""
    try:
        with path.open("rb") as file:
            header = decode_header(first := file.readline())
            began, node = header.state.stepped_at, _node(header)
            yield f"node {header.state.me}, agent {header.kagemusha}, from {began} ms after boot"
            comparable = header.checksum_version == CHECKSUM_VERSION
            if not comparable:
                yield NOT_COMPARABLE
            for number, line in enumerate(file, 2):
                if not line.endswith(b"\n"):
                    yield f"(line {number} is cut off: the agent ended while writing it)"
                    return
                yield from _step(node, line, compare=comparable)
    except BadRecord as error:
        what, writer, this = "not of an agent's journal, or damaged", written_by(first), version()
        if writer not in {"", this}:
            what = (
                f"agent {writer} wrote it, and this is {this}: replay it with that version, or it is damaged"
            )
        raise ReplayError(f"{path}: line {number}: {what}: {error}") from error
    except OSError as error:
        raise ReplayError(f"{path}: {error.strerror}") from error


def _node(header: Header) -> Node:
    try:
        return Node(header.state)
    except (LookupError, AssertionError) as error:
        raise BadRecord(f"this state is impossible: {error!r}") from error


def _step(node: Node, line: bytes, *, compare: bool) -> Iterator[str]:
    event, decided = decode_entry(line)
    try:
        effects = node.step(event)
    except Exception as error:  # what was recorded can be stepped; what was damaged may break anything
        raise BadRecord(f"{tag_of(event)} can't have happened then: {error!r}") from error
    told = [text for effect in effects if (text := _text(effect))]
    if compare and checksum(effects) != decided:
        told.append(DIFFERENT)
    if told and not _is_routine(event):
        yield f"{event.at:>12}  <- {_brief(event)}"
    for text in told:
        yield f"{event.at:>12}     {text}"


def _is_routine(event: Event) -> bool:
    return isinstance(event, (HeartbeatHeard, Tick))


def _brief(event: Event) -> str:
    text = tag_of(event) + repr(event).removeprefix(type(event).__qualname__)
    return text if len(text) <= 200 else text[:197] + "..."


def _text(effect: Effect) -> str:
    match effect:
        case Notify(notice):
            about = " ".join(str(each) for each in (notice.hierarchy, notice.tag, notice.peer) if each)
            text = texts().event(notice.phrase, notice.text)
            return f"{notice.severity.value}: {notice.kind.value} {about}: {text}"
        case StartAction(id, _, tag, action):
            return f"start {action.value} of {tag} (action {id})"
        case CancelAction(id):
            return f"cancel action {id}"
        case Send(to, message):
            return f"send to {to}: {message}"
        case FenceMyself(reason):
            return f"FENCE MYSELF: {reason}"
        case _:
            return ""
