"""Strictly typed msgpack encoding of heartbeats and TCP messages, before encryption. Performs no I/O.

Reports (the state that a node publishes to its peers) are decoded directly into the core's dataclasses. A
message is a tagged union and is encoded as (kind, fields), as is a command inside a message.

Data from other releases of the agent is handled as follows:
- Unknown fields are ignored, and missing fields take their default if they have one.
- An unknown enum value in a report is replaced by the fallback from `agent.core.protocol_version`. The rest
  of the report is preserved.
- A message with an unknown kind or undecodable content becomes an `UnreadableMessage`. Other messages are not
  affected.
- Any other error raises `InvalidFrameError` with the reason `BODY`.
"""

from dataclasses import dataclass
from typing import Annotated, assert_never

import msgspec

from agent.comm.keys import KEY_ID_BYTES, MAX_KEYS
from agent.comm.wire import DropReason, InvalidFrameError
from agent.core.ids import RequestId
from agent.core.messages import (
    AskKit,
    BringInService,
    Command,
    Confirm,
    Forward,
    Maintain,
    Message,
    Recover,
    Reply,
    Report,
    Restart,
    RpcMessage,
    RpcRequest,
    RpcResponse,
    TakeOutOfService,
    TrustReplica,
    VoteReply,
    VoteRequest,
)
from agent.core.protocol_version import FIRST_VERSION, replace_unknown_values
from agent.decoding import convert, decode_msgpack

CHALLENGE_BYTES = 8
MAX_ECHOES = 4  # The number of incarnations of one peer whose challenges a heartbeat can echo.
MAX_REPORT_BYTES = 1_000  # A report with a longer encoding is sent over TCP instead of in heartbeats.
NO_REPORT = msgspec.Raw(b"\xc0")  # The msgpack nil, sent if there is no report yet or it is too long.
_Challenge = Annotated[bytes, msgspec.Meta(min_length=CHALLENGE_BYTES, max_length=CHALLENGE_BYTES)]
_KeyId = Annotated[bytes, msgspec.Meta(min_length=KEY_ID_BYTES, max_length=KEY_ID_BYTES)]
MAX_LABEL_LENGTH = 40  # In characters.
_Label = Annotated[str, msgspec.Meta(max_length=MAX_LABEL_LENGTH)]


class ChallengeEcho(msgspec.Struct, frozen=True, array_like=True):
    """A challenge that a heartbeat returns to the node that issued it.

    `held_us` is the time in microseconds between receiving the challenge and echoing it.
    """

    challenge: _Challenge
    held_us: Annotated[int, msgspec.Meta(ge=0)]


class KnownReport(msgspec.Struct, frozen=True, array_like=True):
    """The identity of the latest state report that a node has received from a peer."""

    incarnation: int
    revision: int


class HeartbeatFrame(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The body of one heartbeat to one peer on one comm path.

    The order of the fields is part of the wire format.
    """

    sequence: Annotated[int, msgspec.Meta(ge=0)]  # Counts heartbeats to this peer on this path.
    challenge: _Challenge  # A new random value in each heartbeat, which the receiver must echo.
    echoes: Annotated[tuple[ChallengeEcho, ...], msgspec.Meta(max_length=MAX_ECHOES)]
    leaving: bool  # True if the sender's agent is shutting down cleanly.
    version: _Label  # The sender's software version.
    config_digest: _Label
    known: KnownReport | None  # The latest report of the receiver that the sender has.
    revision: int | None  # The revision of the sender's report, or None if it has no report yet.
    report: msgspec.Raw = NO_REPORT
    # The IDs of the sender's cluster keys, the active key first.
    keys: Annotated[tuple[_KeyId, ...], msgspec.Meta(max_length=MAX_KEYS)] = ()
    opens: Annotated[int, msgspec.Meta(ge=1)] = 1  # The highest wire version that the sender can decrypt.
    vocabulary: Annotated[int, msgspec.Meta(ge=FIRST_VERSION)] = (
        FIRST_VERSION  # The sender's protocol version.
    )
    # How long after this heartbeat the sender may run resources under the grants that answer it. 0: unknown.
    runs_ms: Annotated[int, msgspec.Meta(ge=0)] = 0
    grants_since: int | None = None  # See `agent.core.authority.standing_grants`.
    build: Annotated[int, msgspec.Meta(ge=0)] = 0  # The sender's `agent.package_build`.


@dataclass(frozen=True)
class UnreadableMessage:
    """An authentic message from another release of the agent whose content this release cannot decode."""

    request: RequestId | None = None  # Set for a forwarded operator command, which needs an error reply.


class _Tagged(msgspec.Struct, frozen=True, array_like=True):
    """The wire form of a tagged union: the name of the variant and its encoded fields."""

    kind: str
    fields: msgspec.Raw


class _Forward(msgspec.Struct, frozen=True, array_like=True):
    request: RequestId
    command: _Tagged
    user: str = ""


class _Envelope(msgspec.Struct, frozen=True, array_like=True):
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
    "restart": Restart,
}
TcpMessage = Report | Message | RpcMessage  # Everything that is sent over TCP.
_COMMAND_KINDS = {command_type: kind for kind, command_type in _COMMANDS.items()}
_encode = msgspec.msgpack.Encoder().encode


def encode_heartbeat(frame: HeartbeatFrame) -> bytes:
    """Encode the body of a heartbeat datagram."""
    return _encode(frame)


def decode_heartbeat(body: bytes) -> HeartbeatFrame:
    """Decode the body of a heartbeat datagram.

    The embedded report stays encoded, because the receiver usually has that revision already.
    """
    return _decode(body, HeartbeatFrame)


def encode_report(report: Report) -> msgspec.Raw:
    """Encode a state report. Heartbeats can carry the result if it does not exceed `MAX_REPORT_BYTES`."""
    return msgspec.Raw(_encode(report))


def decode_report(frame: HeartbeatFrame) -> Report | None:
    """Decode the state report that is embedded in a heartbeat. Return None if the heartbeat has none."""
    if frame.report == NO_REPORT:
        return None
    report = _decode_report(frame.report)
    if report.revision != frame.revision:
        raise InvalidFrameError(DropReason.BODY)
    return report


def encode_message(message_id: int, content: TcpMessage) -> bytes:
    """Encode a message for a TCP connection.

    `message_id` increases within one run of the agent. A retransmission uses the same ID.
    """
    match content:
        case Report():
            tagged = _Tagged("report", msgspec.Raw(_encode(content)))
        case Reply():
            tagged = _Tagged("reply", msgspec.Raw(_encode(content)))
        case VoteRequest():
            tagged = _Tagged("vote-request", msgspec.Raw(_encode(content)))
        case VoteReply():
            tagged = _Tagged("vote-reply", msgspec.Raw(_encode(content)))
        case RpcRequest():
            tagged = _Tagged("question", msgspec.Raw(_encode(content)))
        case RpcResponse():
            tagged = _Tagged("told", msgspec.Raw(_encode(content)))
        case Forward(request=request, command=command, user=user):
            inner = _Tagged(_COMMAND_KINDS[type(command)], msgspec.Raw(_encode(command)))
            tagged = _Tagged("forward", msgspec.Raw(_encode(_Forward(request, inner, user))))
        case _:
            assert_never(content)
    return _encode(_Envelope(message_id, tagged))


def decode_message(body: bytes) -> tuple[int, TcpMessage | UnreadableMessage]:
    """Decode a TCP message and return its ID and content.

    Undecodable content is returned as an `UnreadableMessage`. Raise `InvalidFrameError` if the envelope with
    the ID cannot be decoded either.
    """
    envelope = _decode(body, _Envelope)
    try:
        return envelope.id, _decode_content(envelope.content)
    except InvalidFrameError:
        return envelope.id, UnreadableMessage()


def _decode_content(content: _Tagged) -> TcpMessage | UnreadableMessage:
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
            return _decode(content.fields, RpcRequest)
        case "told":
            return _decode(content.fields, RpcResponse)
        case "forward":
            return _decode_forward(_decode(content.fields, _Forward))
        case _:
            return UnreadableMessage()


def _decode_forward(forward: _Forward) -> Forward | UnreadableMessage:
    """Decode an operator command that a peer forwarded, or return an `UnreadableMessage`.

    Unlike a report, a command gets no fallback for unknown values, because a fallback could change its
    meaning.
    """
    command_type = _COMMANDS.get(forward.command.kind)
    if command_type is None:
        return UnreadableMessage(forward.request)
    try:
        command = _decode(forward.command.fields, command_type)
    except InvalidFrameError:
        return UnreadableMessage(forward.request)
    return Forward(request=forward.request, command=command, user=forward.user)


def _decode_report(encoded: msgspec.Raw) -> Report:
    try:
        return _decode(encoded, Report)
    except InvalidFrameError:  # The cause may be only an enum value from a newer release.
        try:
            return convert(replace_unknown_values(decode_msgpack(encoded)), Report)
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            raise InvalidFrameError(DropReason.BODY) from None


def _decode[T](body: bytes | msgspec.Raw, type_: type[T]) -> T:
    try:
        return decode_msgpack(body, type=type_)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise InvalidFrameError(DropReason.BODY) from None
