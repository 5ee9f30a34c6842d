"""Record and report that a changed configuration or key file was rejected."""

from __future__ import annotations

import time
from dataclasses import dataclass

from agent.core.effects import Kind, Severity
from agent.core.phrases import Phrase, Words, say
from agent.i18n import in_english
from agent.runtime.context import Emit


@dataclass(frozen=True)
class FileRefused:
    """The file isn't what is in force."""

    why: str
    since_time: float
    digest: str = ""  # of what the file says, if it could be read


def tell_refused(
    emit: Emit, stays: Phrase, why: Words, before: FileRefused | None, *, again: bool
) -> FileRefused:
    """Say why the file isn't in force, and what is instead; what is known already only if `again`."""
    text = in_english(why)
    known = before is not None and before.why == text
    if again or not known:
        emit(Kind.CONFIG_REFUSED, Severity.WARNING, say("about", what=stays, why=why))
    return before if before is not None and known else FileRefused(text, time.time())
