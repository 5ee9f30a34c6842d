"""One notice as it is sent: the facts, what the cluster did, what is left to do; as JSON and as plain text.

Keeps: texts are bounded, and hold nothing that a mail header, a terminal or a log would take for its own.
"""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Protocol

import msgspec

from agent.core.effects import Notice, Severity
from agent.core.ids import NodeId
from agent.core.phrases import Phrase, say
from agent.i18n import texts

VERSION = 1  # of the JSON; keys may be added without another
LONGEST_TEXT = 2_000  # characters of a notice's own text: a script may have printed any amount
LONGEST_SUBJECT = 99  # characters; SNS takes less than 100
_UNPRINTABLE = dict.fromkeys((*range(32), *range(127, 160), 0x2028, 0x2029), " ")


class Logged(Protocol):
    """A notice with its place in this node's log."""

    @property
    def id(self) -> int:
        """Its number, above those of all earlier ones."""

    @property
    def time(self) -> float:
        """Seconds since the epoch."""

    @property
    def node(self) -> NodeId:
        """Who noticed it."""

    @property
    def notice(self) -> Notice:
        """What it says."""

    @property
    def kind(self) -> str:
        """The word for what it is about, which may be a later version's."""


@dataclass(frozen=True, kw_only=True)
class NoticeMessage:
    """What a destination is given; (cluster, node, id) is one message, however often it comes."""

    cluster: str
    node: str
    id: int
    time: str  # ISO 8601, UTC, milliseconds
    severity: str  # "info" | "warning" | "alarm"
    kind: str  # as in `kage events`; "notices-dropped" and "test" besides
    happened: str
    text: str  # the notice's own words
    did: str
    left: str
    hierarchy: str | None = None
    resource: str | None = None
    peer: str | None = None
    action: str | None = None
    took_ms: int | None = None
    reason: str | None = None
    language: str = "en"  # of `happened`, `text`, `did` and `left`

    @property
    def once(self) -> str:
        """The same where it is sent again, and of no other message: who has seen it drops it.

        With the time: tests have one number, and a log that is made anew counts from 1 again.
        """
        return f"{self.id}.{''.join(filter(str.isalnum, self.time))}.{self.node}.{self.cluster}"

    @property
    def subject(self) -> str:
        """One line of printable ASCII."""
        about = "/".join(each for each in (self.hierarchy, self.resource) if each) or self.peer or ""
        line = f"[{self.cluster}] {self.severity.upper()} {self.node}: {self.kind} {about}".rstrip()
        return line.encode("ascii", "replace").decode()[:LONGEST_SUBJECT]

    @property
    def body(self) -> str:
        """The same for people, in lines."""
        about = {
            "hierarchy": self.hierarchy,
            "resource": self.resource,
            "peer": self.peer,
            "why": self.reason,
        }
        lines = [
            self.happened,
            self.text,
            "",
            texts(self.language).tell(say("message-did", text=self.did)),
            texts(self.language).tell(say("message-left", text=self.left)),
            "",
            f"{self.severity}, {self.kind}, no. {self.id}; {self.time}",
            f"cluster: {self.cluster}",
            f"node: {self.node}",
            *(f"{name}: {value}" for name, value in about.items() if value),
        ]
        return "\n".join(lines) + "\n"

    def json(self) -> bytes:
        """The same for programs: one object, in which every key is there always."""
        keys = {key: value for key, value in asdict(self).items() if key != "language"}
        return msgspec.json.encode({"version": VERSION, **keys})


def message_of(logged: Logged, cluster: str, language: str = "en") -> NoticeMessage:
    """A notice of the log as it is sent. Good news leaves nothing to do, whatever its kind."""
    notice, words = logged.notice, texts(language)
    meaning = words.notice[notice.kind.value]
    return NoticeMessage(
        cluster=cluster,
        node=logged.node,
        id=logged.id,
        time=iso_time(logged.time),
        severity=notice.severity.value,
        kind=logged.kind,
        happened=meaning.happened,
        text=one_line(words.event(notice.phrase, notice.text)),
        did=meaning.did,
        left=words.page["nothing"] if notice.severity is Severity.INFO else meaning.left,
        hierarchy=notice.hierarchy,
        resource=notice.tag,
        peer=notice.peer,
        action=notice.action.value if notice.action else None,
        took_ms=notice.took_ms,
        reason=notice.reason.word if notice.reason else None,
        language=language,
    )


def dropped_message(node: str, cluster: str, last_id: int, says: Phrase, *, language: str) -> NoticeMessage:
    """Says in the place of what isn't kept any more, up to `last_id`, that it is missing."""
    tell = texts(language).tell
    return NoticeMessage(
        cluster=cluster,
        node=node,
        id=last_id,
        time=iso_time(time.time()),
        severity=Severity.WARNING.value,
        kind="notices-dropped",
        happened=tell(say("dropped-happened")),
        text=tell(says),
        did=tell(say("dropped-did")),
        left=tell(say("dropped-left")),
        language=language,
    )


def sample_message(node: str, cluster: str, language: str = "en") -> NoticeMessage:
    """What `kage notify test` sends."""
    words = texts(language)
    return NoticeMessage(
        cluster=cluster,
        node=node,
        id=0,
        time=iso_time(time.time()),
        severity=Severity.INFO.value,
        kind="test",
        happened=words.tell(say("test-happened")),
        text=words.tell(say("test")),
        did=words.page["nothing"],
        left=words.page["nothing"],
        language=language,
    )


def one_line(text: str, most: int = LONGEST_TEXT) -> str:
    """A text that somebody else wrote, printable and bounded."""
    line = text.translate(_UNPRINTABLE).encode(errors="replace").decode()
    return line if len(line) <= most else line[: most - 1] + "…"


def iso_time(time_s: float) -> str:
    """Seconds since the epoch as ISO 8601 in UTC, with milliseconds."""
    return datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
