"""Implements `kage replay`, which runs the core on a recorded journal and shows each decision."""

from collections.abc import Iterator
from pathlib import Path

from agent import version
from agent.core.effects import CancelAction, Effect, FenceMyself, Notify, Send, StartAction
from agent.core.events import Batch, Event, HeartbeatHeard, Tick
from agent.core.node import Node
from agent.i18n import texts
from agent.storage.journal_codec import (
    CHECKSUM_VERSION,
    BadRecordError,
    Header,
    checksum,
    decode_entry,
    decode_header,
    read_agent_version,
    tag_of,
)

DIFFERENT = "!! the replayed decision differs from the decision that the agent recorded"
NOT_COMPARABLE = (
    "(The decisions below are made by this version. They cannot be compared with the recorded decisions, "
    "because the journal uses another checksum format. To compare them, replay the journal with the version "
    "that wrote it.)"
)


class ReplayError(Exception):
    """A journal file is unreadable, damaged or incompatible. The message names the file and the cause."""


def replay(path: Path) -> Iterator[str]:
    """Run the core on the recorded events, and yield each decision and its cause as a line of text.

    Mark each step in which this version decides differently from the agent. If the journal has another
    checksum version, state once that decisions cannot be compared. Raise ReplayError for an unreadable file.
    """
    number, first = 1, b""
    try:
        with path.open("rb") as file:
            header = decode_header(first := file.readline())
            start_ms, node = header.state.stepped_at, _restore_node(header)
            yield (
                f"Journal of node {header.state.me}, agent version {header.kagemusha}, "
                f"starting {start_ms} ms after boot"
            )
            comparable = header.checksum_version == CHECKSUM_VERSION
            if not comparable:
                yield NOT_COMPARABLE
            for number, line in enumerate(file, 2):
                if not line.endswith(b"\n"):
                    yield f"(Line {number} is truncated because the agent exited while writing it.)"
                    return
                yield from _replay_step(node, line, compare=comparable)
    except BadRecordError as error:
        problem, writer, current = (
            "the file is damaged or is not an agent journal",
            read_agent_version(first),
            version(),
        )
        if writer not in {"", current}:
            problem = (
                f"the file is damaged or incompatible (it was written by version {writer}, and this is "
                f"{current}; try replaying it with {writer})"
            )
        raise ReplayError(f"{path}: line {number}: {problem}: {error}") from error
    except OSError as error:
        raise ReplayError(f"{path}: {error.strerror}") from error


def _restore_node(header: Header) -> Node:
    try:
        return Node(header.state)
    except (LookupError, AssertionError) as error:
        raise BadRecordError(f"the recorded initial state is inconsistent: {error!r}") from error


def _replay_step(node: Node, line: bytes, *, compare: bool) -> Iterator[str]:
    event, recorded_checksum = decode_entry(line)
    try:
        effects = node.step(event)
    except Exception as error:  # A valid event never raises, but a damaged one may raise any exception.
        raise BadRecordError(
            f"the event {tag_of(event)} is not valid in the replayed state: {error!r}"
        ) from error
    decisions = [text for effect in effects if (text := _describe_effect(effect))]
    if compare and checksum(effects) != recorded_checksum:
        decisions.append(DIFFERENT)
    for cause in event.events if isinstance(event, Batch) else (event,):
        if decisions and not _is_routine(cause):
            yield f"{event.at:>12}  <- {_describe_event(cause)}"
    for text in decisions:
        yield f"{event.at:>12}     {text}"


def _is_routine(event: Event) -> bool:
    return isinstance(event, (HeartbeatHeard, Tick))


def _describe_event(event: Event) -> str:
    text = tag_of(event) + repr(event).removeprefix(type(event).__qualname__)
    return text if len(text) <= 200 else text[:197] + "..."


def _describe_effect(effect: Effect) -> str:
    match effect:
        case Notify(notice):
            subject = " ".join(str(part) for part in (notice.hierarchy, notice.tag, notice.peer) if part)
            text = texts().render_event(notice.phrase, notice.text)
            return f"{notice.severity.value}: {notice.kind.value} {subject}: {text}"
        case StartAction(id, _, tag, action):
            return f"start {action.value} of {tag} (action {id})"
        case CancelAction(id):
            return f"cancel action {id}"
        case Send(to, message):
            return f"send to {to}: {message}"
        case FenceMyself(reason):
            return f"SELF-FENCE: {reason}"
        case _:
            return ""
