"""The announcement that opens or resolves an incident, and its representation as a notice.

The facts travel in the notice's phrase, which agents of every release store and forward unchanged.
"""

from enum import IntEnum
from typing import Any, NamedTuple

import msgspec

from agent.core.effects import Kind, Notice, Severity, notify
from agent.core.ids import HierarchyId, Instant
from agent.core.text.phrases import Phrase, message
from agent.decoding import convert


class Topic(IntEnum):
    """The kind of an incident. The values are numbers, because the masking of secrets may change a string."""

    OUTAGE = 1
    STANDBY = 2


class Subject(NamedTuple):
    """A hierarchy or a managed pool, with the kind of incident that it may have."""

    service: str
    topic: Topic


class Announcement(msgspec.Struct, frozen=True, kw_only=True):
    """One node's statement that an incident is open or resolved."""

    service: str
    topic: Topic
    number: int  # counts the incidents of one subject
    resolved: bool = False
    since_ms: int  # the Unix time at which the incident began
    time_ms: int  # the Unix time of this announcement
    length_ms: int | None = None  # None while the incident is open
    owner: str = ""  # the node on which the service failed, or ""
    is_certain: bool = True  # False if the service may have kept running beyond a partition
    why: dict[str, Any]  # the phrase for the cause
    what: dict[str, Any]  # the phrase for the complete sentence
    separates_output: bool = False  # whether these phrases are known to have no output in their sentences

    @property
    def subject(self) -> Subject:
        """Return the service and the kind of the incident."""
        return Subject(self.service, self.topic)

    @property
    def severity(self) -> Severity:
        """Return the severity with which the incident opens."""
        return Severity.ALARM if self.topic is Topic.OUTAGE else Severity.WARNING

    @property
    def is_about_client_path(self) -> bool:
        """Return whether the cause is a probe of the client's path, which restarts and moves nothing."""
        return self.why.get("id") in ("incident-no-answer", "incident-cannot-probe")

    @property
    def condition(self) -> str | None:
        """Return the kind of the condition on the node `why["node"]` that is the cause, if any."""
        return self.why.get("condition")

    @property
    def is_about_node(self) -> bool:
        """Return whether the cause is the failure of a whole node."""
        return self.why.get("id") in ("incident-node-lost", "incident-node-restarted")

    @property
    def series(self) -> int:
        """Return the kind of the fault if another incident of the subject was already open, and else 0."""
        series: int = self.why.get("series", 0)
        return series

    def incident_id(self, cluster: str) -> str:
        """Return the ID that all messages about this incident share."""
        return f"{cluster}/{self.service}/{self.topic.name.lower()}/{self.number}"

    def to_notice(self, at: Instant) -> Notice:
        """Return the notice that carries this announcement."""
        phrase = Phrase(msgspec.to_builtins(self) | message("incident", what=Phrase(self.what)))
        del phrase["service"], phrase["length_ms"]
        severity, name = Severity.INFO if self.resolved else self.severity, HierarchyId(self.service)
        return notify(at, Kind.INCIDENT, severity, phrase, hierarchy=name, took_ms=self.length_ms).notice


def read_announcement(notice: Notice) -> Announcement | None:
    """Return the announcement that `notice` carries, or None if it has none that this release can read."""
    if notice.kind is not Kind.INCIDENT or notice.phrase is None:
        return None
    try:
        facts = {**notice.phrase, "service": notice.hierarchy, "length_ms": notice.took_ms}
        return convert(facts, Announcement)
    except msgspec.ValidationError:
        return None
