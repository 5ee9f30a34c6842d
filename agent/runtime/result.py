"""Typed outcomes of configuration changes and service commands.

A message is either a phrase, which is an id in the message catalogue with its values, or a plain string from
another source, such as a parser, a kit, the core or a peer. The API and the RPC transmit only `accepted` and
the English text.
"""

from dataclasses import dataclass, field

import msgspec

from agent.comm.rpc import Codec
from agent.core.text.phrases import Text, message
from agent.decoding import decode_json
from agent.executor.starts.preflight import ResourceProblem
from agent.i18n import in_english
from agent.runtime.request_status import Status


@dataclass(frozen=True)
class Rejection:
    """The reason why a precondition does not hold. Checks return None instead if it holds."""

    message: Text

    def __str__(self) -> str:
        """Return the reason for the rejection in English."""
        return in_english(self.message)


@dataclass(frozen=True)
class Result:
    """The outcome of a request, with a message for the operator."""

    status: Status
    message: Text = ""
    warnings: tuple[str, ...] = ()
    # The parts of the message, if it rejects a configuration because of the kits' findings.
    problems: tuple[ResourceProblem, ...] = field(default=(), kw_only=True)

    @classmethod
    def done(cls, message: Text = "", warnings: tuple[str, ...] = ()) -> Result:
        """Return the result of a completed request."""
        return cls(Status.DONE, message, warnings)

    @classmethod
    def rejected(cls, reason: Text | Rejection) -> Result:
        """Return the result of a rejected request."""
        return cls(Status.REJECTED, reason.message if isinstance(reason, Rejection) else reason)

    @classmethod
    def from_answer(cls, accepted: bool, text: str) -> Result:
        """Build a result from a core or peer response, which does not distinguish done from pending."""
        return cls(Status.DONE if accepted else Status.REJECTED, text)

    @property
    def accepted(self) -> bool:
        """Return whether the request was accepted, which means that it is done or pending."""
        return self.status is not Status.REJECTED

    @property
    def text(self) -> str:
        """Return the result's message in English."""
        return in_english(self.message)

    @property
    def all_text(self) -> str:
        """Return the result's message in English, followed by one line per warning."""
        return "\n".join([self.text, *(f"warning: {warning}" for warning in self.warnings)])


def join_lines(*messages: Text) -> Text:
    """Return one message that shows each non-empty message on its own line."""
    present = [message for message in messages if message]
    if len(present) <= 1:
        return present[0] if present else ""
    middle = len(present) // 2  # Splitting in half keeps the nesting of phrases shallow.
    return message("lines", first=join_lines(*present[:middle]), rest=join_lines(*present[middle:]))


def rejection_of(*reasons: Text) -> Rejection | None:
    """Return a rejection that lists the non-empty `reasons`, or None if there is none."""
    message = join_lines(*reasons)
    return Rejection(message) if message else None


class _WireResult(msgspec.Struct, frozen=True):
    accepted: bool
    text: str


def _decode_result(body: bytes) -> Result:
    wire = decode_json(body, type=_WireResult)
    return Result.from_answer(wire.accepted, wire.text)


RESULT = Codec[Result](
    lambda result: msgspec.json.encode(_WireResult(result.accepted, result.text)), _decode_result
)
REJECTION = Codec[Rejection | None](
    lambda rejection: str(rejection or "").encode(), lambda body: rejection_of(body.decode())
)
