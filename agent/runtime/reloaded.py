"""What became of a changed configuration or key file."""

from __future__ import annotations

import time
from dataclasses import dataclass

from agent.core.effects import Kind, Severity
from agent.core.phrases import Phrase, say
from agent.runtime.context import Emit


@dataclass(frozen=True)
class Reloaded:
    """What became of a reload; `text` is for people."""

    accepted: bool
    text: str
    warnings: tuple[str, ...] = ()  # of the new configuration; the one before didn't have them

    @property
    def all_text(self) -> str:
        return "\n".join([self.text, *(f"warning: {each}" for each in self.warnings)])


@dataclass(frozen=True)
class FileRefused:
    """The file isn't what is in force."""

    why: str
    since_time: float
    digest: str = ""  # of what the file says, if it could be read


def tell_refused(
    emit: Emit, stays: Phrase, why: str, before: FileRefused | None, *, again: bool
) -> FileRefused:
    """Say why the file isn't in force, and what is instead; what is known already only if `again`."""
    known = before is not None and before.why == why
    if again or not known:
        emit(Kind.CONFIG_REFUSED, Severity.WARNING, say("about", what=stays, why=why))
    return before if before is not None and known else FileRefused(why, time.time())
