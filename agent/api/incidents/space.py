"""Adds a filesystem that has run out of room to the message about an outage of its hierarchy."""

from __future__ import annotations

from agent.api.reports import StatusReport
from agent.core.phrases import Phrase, message
from agent.core.protocol_version import SPACE_VERSION
from agent.notify.incident import Subject, Topic


def with_exhausted_filesystem(what: Phrase, subject: Subject, status: StatusReport) -> Phrase:
    """Return the opening of an incident, followed by the measurement of an exhausted filesystem, if any.

    The measurement is not offered as the cause, so it has no part in the identity of the incident.
    """
    for view in status.filesystems:
        if subject == Subject(view.hierarchy, Topic.OUTAGE) and view.is_exhausted and view.phrase:
            # An older node may have to repeat the announcement, and cannot render the phrase.
            fact = Phrase(view.phrase) if status.protocol_version >= SPACE_VERSION else view.text
            return message("clauses", clauses=[what, fact])
    return what
