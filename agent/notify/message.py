"""Formats a notice for delivery, as JSON and as plain text.

A message states what happened, what the cluster did, and what the operator still has to do.

Invariants:
- Texts have a bounded length, and contain no control characters that a mail header, terminal or log would
  interpret.
- Only a destination with `include_output` gets what an application, a script or a check has printed.
"""

import time
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from typing import Protocol

import msgspec

from agent.core.effects import Notice, Severity
from agent.core.ids import NodeId
from agent.core.text.output import find_output
from agent.core.text.phrases import Phrase, message
from agent.i18n import texts
from agent.notify.disclosure import disclose_notice
from agent.notify.incident import Announcement, read_announcement

VERSION = 1  # The version of the JSON format. Keys may be added without incrementing it.
MAX_TEXT_LENGTH = 2_000  # in characters; a notice may quote any amount of script output
MAX_SUBJECT_LENGTH = 99  # SNS requires fewer than 100 characters.
MAX_MAIL_SUBJECT_LENGTH = 200
_UNPRINTABLE = dict.fromkeys((*range(32), *range(127, 160), 0x2028, 0x2029), " ")


class NoticeLogEntry(Protocol):
    """An entry in this node's notice log: a notice with its ID, time and node."""

    @property
    def id(self) -> int:
        """Return the entry's ID, which is greater than that of every earlier entry."""

    @property
    def time(self) -> float:
        """Return the time of the notice in seconds since the epoch."""

    @property
    def node(self) -> NodeId:
        """Return the node that emitted the notice."""

    @property
    def notice(self) -> Notice:
        """Return the notice that this log entry records."""

    @property
    def kind(self) -> str:
        """Return the notice's kind as a string, which may be a kind that only a later release defines."""

    @property
    def separates_output(self) -> bool:
        """Return whether the notice's sentences are known to contain no output of an application."""


@dataclass(frozen=True, kw_only=True)
class NoticeMessage:
    """A notice in the form that destinations deliver. (cluster, node, id) identifies it across
    redeliveries.
    """

    cluster: str
    node: str
    id: int
    time: str  # ISO 8601, UTC, milliseconds
    severity: str  # "info" | "warning" | "alarm"
    kind: str  # a kind as shown by `kage events`, or "notices-dropped" or "test"
    happened: str  # a general description of this kind of event
    text: str  # the text of this particular notice
    did: str  # the action that the cluster took
    left: str  # the action that the operator still has to take
    hierarchy: str | None = None
    resource: str | None = None
    peer: str | None = None
    action: str | None = None
    took_ms: int | None = None
    reason: str | None = None
    output: str | None = None  # the output with which `text` ends, for a destination with `include_output`
    language: str = "en"  # the language of `happened`, `text`, `did` and `left`
    incident_id: str | None = None  # shared by all messages about one incident
    incident_state: str | None = None  # "open" | "resolved"
    headline: str = ""  # the English `text` of an incident, for a subject that must be ASCII

    @property
    def deduplication_id(self) -> str:
        """Return a key that is unique to this message and stable across redeliveries, so receivers can drop
        duplicates.

        The key includes the time, because all test messages have the same ID and a recreated log restarts its
        IDs at 1.
        """
        return f"{self.id}.{''.join(filter(str.isalnum, self.time))}.{self.node}.{self.cluster}"

    @property
    def subject(self) -> str:
        """Return the subject line for SNS, as one line of printable ASCII."""
        if self.headline:
            line = f"[{self.cluster}] {self.headline}".encode("ascii", "replace").decode()
            return line if len(line) <= MAX_SUBJECT_LENGTH else line[: MAX_SUBJECT_LENGTH - 3] + "..."
        about = "/".join(name for name in (self.hierarchy, self.resource) if name) or self.peer or ""
        line = f"[{self.cluster}] {self.severity.upper()} {self.node}: {self.kind} {about}".rstrip()
        return line.encode("ascii", "replace").decode()[:MAX_SUBJECT_LENGTH]

    @property
    def mail_subject(self) -> str:
        """Return the subject line for email, which describes an incident in the destination's language."""
        if not self.headline:
            return self.subject
        # A mail library would decode an RFC 2047 encoded word in a script's output, even to a line break.
        return one_line(f"[{self.cluster}] {self.text}".replace("=?", "= ?"), MAX_MAIL_SUBJECT_LENGTH)

    @property
    def body(self) -> str:
        """Return the message as human-readable plain text. An incident has only its cause and its action."""
        if self.incident_id:
            action = f"{self.left}\n" if self.incident_state == "open" else ""
            incident = f"incident: {self.incident_id} ({self.incident_state})"
            return f"{self.text}\n{action}\n{self.node}, {self.time}\n{incident}\n"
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
            texts(self.language).render(message("message-did", text=self.did)),
            texts(self.language).render(message("message-left", text=self.left)),
            "",
            f"{self.severity}, {self.kind}, no. {self.id}; {self.time}",
            f"cluster: {self.cluster}",
            f"node: {self.node}",
            *(f"{name}: {value}" for name, value in about.items() if value),
        ]
        return "\n".join(lines) + "\n"

    def json(self) -> bytes:
        """Return the message as a JSON object in which every key is always present."""
        keys = {key: value for key, value in asdict(self).items() if key not in {"language", "headline"}}
        return msgspec.json.encode({"version": VERSION, **keys})


def build_message(
    entry: NoticeLogEntry,
    cluster: str,
    language: str = "en",
    *,
    shown_as: Notice | None = None,
    with_output: bool = False,
) -> NoticeMessage:
    """Build the message for a notice log entry, or for the notice `shown_as` in its place.

    An INFO notice never asks the operator to act, whatever its kind.
    """
    original, catalogue = shown_as or entry.notice, texts(language)
    notice = disclose_notice(original, separates_output=entry.separates_output, with_output=with_output)
    built = _build_plain(entry, notice, cluster, language)
    # The notice as a guest sees it lacks the fields that identify an incident.
    if (announcement := read_announcement(original)) is not None:
        built = _add_incident(built, announcement, notice, may_advise=with_output or entry.separates_output)
    output = find_output(original.phrase)
    if with_output:
        return replace(built, output=one_line(output) or None)
    if notice.severity is Severity.INFO or (entry.separates_output and not output):
        return built
    return replace(
        built, left=catalogue.render(message("message-read-output", node=entry.node, then=built.left))
    )


def _build_plain(entry: NoticeLogEntry, notice: Notice, cluster: str, language: str) -> NoticeMessage:
    """Build the message for `notice`, which is shown in place of the notice of `entry`."""
    catalogue = texts(language)
    explanation = catalogue.notice[notice.kind.value]
    return NoticeMessage(
        cluster=cluster,
        node=entry.node,
        id=entry.id,
        time=iso_time(entry.time),
        severity=notice.severity.value,
        kind=entry.kind if notice.kind is entry.notice.kind else notice.kind.value,
        happened=explanation.happened,
        text=one_line(catalogue.render_event(notice.phrase, notice.text)),
        did=explanation.did,
        left=catalogue.page["nothing"] if notice.severity is Severity.INFO else explanation.left,
        hierarchy=notice.hierarchy,
        resource=notice.tag,
        peer=notice.peer,
        action=notice.action.value if notice.action else None,
        took_ms=notice.took_ms,
        reason=notice.reason.word if notice.reason else None,
        language=language,
    )


def _add_incident(
    built: NoticeMessage, announcement: Announcement, notice: Notice, *, may_advise: bool
) -> NoticeMessage:
    """Return a message with the ID, the state and the action of the incident that it announces."""
    catalogue = texts(built.language)
    if announcement.is_about_client_path or announcement.condition:
        built = replace(built, did=catalogue.render(message("incident-no-action")))
    if may_advise and (advice := announcement.what.get("advice")):
        built = replace(built, left=one_line(catalogue.render(advice, built.left)))
    return replace(
        built,
        happened=catalogue.render(
            message("incident-resolved" if announcement.resolved else "incident-opened")
        ),
        did=catalogue.render(message("incident-monitors")) if announcement.resolved else built.did,
        incident_id=announcement.incident_id(built.cluster),
        incident_state="resolved" if announcement.resolved else "open",
        headline=one_line(texts().render_event(notice.phrase, notice.text)),
    )


def dropped_message(node: str, cluster: str, last_id: int, phrase: Phrase, *, language: str) -> NoticeMessage:
    """Build a warning that notices up to `last_id` may not have been delivered. `phrase` gives the
    details.
    """
    render = texts(language).render
    return NoticeMessage(
        cluster=cluster,
        node=node,
        id=last_id,
        time=iso_time(time.time()),
        severity=Severity.WARNING.value,
        kind="notices-dropped",
        happened=render(message("dropped-happened")),
        text=render(phrase),
        did=render(message("dropped-did")),
        left=render(message("dropped-left")),
        language=language,
    )


def sample_message(node: str, cluster: str, language: str = "en") -> NoticeMessage:
    """Build the test message that `kage notify test` sends."""
    catalogue = texts(language)
    return NoticeMessage(
        cluster=cluster,
        node=node,
        id=0,
        time=iso_time(time.time()),
        severity=Severity.INFO.value,
        kind="test",
        happened=catalogue.render(message("test-happened")),
        text=catalogue.render(message("test")),
        did=catalogue.page["nothing"],
        left=catalogue.page["nothing"],
        language=language,
    )


def one_line(text: str, max_length: int = MAX_TEXT_LENGTH) -> str:
    """Sanitize untrusted text by replacing control characters with spaces and truncating it to
    `max_length`.
    """
    line = text.translate(_UNPRINTABLE).encode(errors="replace").decode()
    return line if len(line) <= max_length else line[: max_length - 1] + "…"


def iso_time(time_s: float) -> str:
    """Format seconds since the epoch as an ISO 8601 timestamp in UTC, with milliseconds."""
    return datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
