"""What is inside a seal: msgpack, strictly typed. Pure.

Reports decode straight into the core's dataclasses. A message is one of several, so it travels as
(kind, fields), and a command inside it likewise.

What agents of other versions say: unknown fields are ignored, and missing ones with a default get it; an
unknown word in a report is heard as `agent.core.protocol_version` has it, and costs nothing else; a letter
whose kind or content this version can't read is `UnreadableLetter`, alone. Anything else wrong is
`BadDatagram(BODY)`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, TypeVar, assert_never

import msgspec

from agent.comm.keys import KEY_ID_BYTES, MAX_KEYS
from agent.comm.wire import BadDatagram, DropReason
from agent.core.ids import RequestId
from agent.core.messages import (
    Aside,
    AskKit,
    BringInService,
    Command,
    Confirm,
    Forward,
    Maintain,
    Message,
    Question,
    Recover,
    Reply,
    Report,
    TakeOutOfService,
    Told,
    TrustReplica,
    VoteReply,
    VoteRequest,
)
from agent.core.protocol_version import FIRST, understood

CHALLENGE_BYTES = 8
MAX_ECHOES = 4  # lives of one peer that are answered at a time
MAX_REPORT_BYTES = 1_000  # encoded; a longer one doesn't ride on heartbeats
NO_REPORT = msgspec.Raw(b"\xc0")  # nil in the place of one: none yet, or too long to ride on a heartbeat
_Challenge = Annotated[bytes, msgspec.Meta(min_length=CHALLENGE_BYTES, max_length=CHALLENGE_BYTES)]
_KeyId = Annotated[bytes, msgspec.Meta(min_length=KEY_ID_BYTES, max_length=KEY_ID_BYTES)]
_T = TypeVar("_T")
MAX_LABEL = 40  # characters
_Label = Annotated[str, msgspec.Meta(max_length=MAX_LABEL)]


class Echoed(msgspec.Struct, frozen=True, array_like=True):
    """A challenge of the receiver's, said back, and how long it was held in microseconds."""

    challenge: _Challenge
    held_us: Annotated[int, msgspec.Meta(ge=0)]


class Known(msgspec.Struct, frozen=True, array_like=True):
    """The newest report of the receiver's that the sender has."""

    incarnation: int
    revision: int


class HeartbeatFrame(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One heartbeat, for one peer on one comm path."""

    sequence: Annotated[int, msgspec.Meta(ge=0)]  # counts the heartbeats to this peer on this path
    challenge: _Challenge  # fresh and random each time
    echoes: Annotated[tuple[Echoed, ...], msgspec.Meta(max_length=MAX_ECHOES)]
    leaving: bool  # goodbye
    version: _Label  # of the software
    config_digest: _Label
    known: Known | None
    revision: int | None  # of the sender's report; None: it has none yet
    report: msgspec.Raw = NO_REPORT
    keys: Annotated[tuple[_KeyId, ...], msgspec.Meta(max_length=MAX_KEYS)] = ()  # held; the first seals
    opens: Annotated[int, msgspec.Meta(ge=1)] = 1  # the newest version of the wire that it opens
    vocabulary: Annotated[int, msgspec.Meta(ge=FIRST)] = FIRST  # that the sender speaks
    runs_ms: Annotated[int, msgspec.Meta(ge=0)] = 0  # `Cluster.runs_ms` of the sender


@dataclass(frozen=True)
class UnreadableLetter:
    """An authentic letter of another version of the agent, of which only the envelope can be read."""

    request: RequestId | None = None  # of the operator who waits for an answer to it


class _Tagged(msgspec.Struct, frozen=True, array_like=True):
    """One of several: which, and its fields."""

    kind: str
    fields: msgspec.Raw


class _Forward(msgspec.Struct, frozen=True, array_like=True):
    request: RequestId
    command: _Tagged
    user: str = ""


class _Letter(msgspec.Struct, frozen=True, array_like=True):
    id: Annotated[int, msgspec.Meta(ge=0)]
    content: _Tagged


_COMMANDS: dict[str, type[Command]] = {
    "bring-in-service": BringInService,
    "take-out-of-service": TakeOutOfService,
    "recover": Recover,
    "confirm": Confirm,
    "trust-replica": TrustReplica,
    "ask-kit": AskKit,
    "maintain": Maintain,
}
Letter = Report | Message | Aside  # all that is said over TCP
_COMMAND_KINDS = {its_type: kind for kind, its_type in _COMMANDS.items()}
_encode = msgspec.msgpack.Encoder().encode


def encode_heartbeat(frame: HeartbeatFrame) -> bytes:
    """The body of one heartbeat datagram."""
    return _encode(frame)


def decode_heartbeat(body: bytes) -> HeartbeatFrame:
    """The other way round; the report inside stays encoded, because most times it isn't news."""
    return _decode(body, HeartbeatFrame)


def encode_report(report: Report) -> msgspec.Raw:
    """A report, ready to ride on heartbeats if it is at most MAX_REPORT_BYTES long."""
    return msgspec.Raw(_encode(report))


def decode_report(frame: HeartbeatFrame) -> Report | None:
    """The report that rides on a heartbeat, if one does."""
    if frame.report == NO_REPORT:
        return None
    report = _decode_report(frame.report)
    if report.revision != frame.revision:
        raise BadDatagram(DropReason.BODY)
    return report


def encode_letter(letter_id: int, content: Letter) -> bytes:
    """One letter for TCP. Said again, it has the same id; the ids of a life only go up."""
    match content:
        case Report():
            tagged = _Tagged("report", msgspec.Raw(_encode(content)))
        case Reply():
            tagged = _Tagged("reply", msgspec.Raw(_encode(content)))
        case VoteRequest():
            tagged = _Tagged("vote-request", msgspec.Raw(_encode(content)))
        case VoteReply():
            tagged = _Tagged("vote-reply", msgspec.Raw(_encode(content)))
        case Question():
            tagged = _Tagged("question", msgspec.Raw(_encode(content)))
        case Told():
            tagged = _Tagged("told", msgspec.Raw(_encode(content)))
        case Forward(request=request, command=command, user=user):
            inner = _Tagged(_COMMAND_KINDS[type(command)], msgspec.Raw(_encode(command)))
            tagged = _Tagged("forward", msgspec.Raw(_encode(_Forward(request, inner, user))))
        case _:
            assert_never(content)
    return _encode(_Letter(letter_id, tagged))


def decode_letter(body: bytes) -> tuple[int, Letter | UnreadableLetter]:
    """The other way round; BadDatagram if not even its id can be read."""
    letter = _decode(body, _Letter)
    try:
        return letter.id, _decode_content(letter.content)
    except BadDatagram:
        return letter.id, UnreadableLetter()


def _decode_content(content: _Tagged) -> Letter | UnreadableLetter:
    match content.kind:
        case "report":
            return _decode_report(content.fields)
        case "reply":
            return _decode(content.fields, Reply)
        case "vote-request":
            return _decode(content.fields, VoteRequest)
        case "vote-reply":
            return _decode(content.fields, VoteReply)
        case "question":
            return _decode(content.fields, Question)
        case "told":
            return _decode(content.fields, Told)
        case "forward":
            return _decode_forward(_decode(content.fields, _Forward))
        case _:
            return UnreadableLetter()


def _decode_forward(forward: _Forward) -> Forward | UnreadableLetter:
    """A command of which one word isn't known could mean another: it is carried out whole or not at all."""
    its_type = _COMMANDS.get(forward.command.kind)
    if its_type is None:
        return UnreadableLetter(forward.request)
    try:
        command = _decode(forward.command.fields, its_type)
    except BadDatagram:
        return UnreadableLetter(forward.request)
    return Forward(request=forward.request, command=command, user=forward.user)


def _decode_report(encoded: msgspec.Raw) -> Report:
    try:
        return _decode(encoded, Report)
    except BadDatagram:  # perhaps only for a word of a newer version
        try:
            return msgspec.convert(understood(msgspec.msgpack.decode(encoded)), Report)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            raise BadDatagram(DropReason.BODY) from None


def _decode(body: bytes | msgspec.Raw, its_type: type[_T]) -> _T:
    try:
        return msgspec.msgpack.decode(body, type=its_type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise BadDatagram(DropReason.BODY) from None
