"""Recording and reporting of a changed configuration file or key file that was rejected."""

from __future__ import annotations

import time
from dataclasses import dataclass

from agent.core.effects import Kind, Severity
from agent.core.phrases import Phrase, Words, say
from agent.i18n import in_english
from agent.runtime.context import Emit


@dataclass(frozen=True)
class FileRefused:
    """The reason why a configuration file or key file was rejected, and the time of the first rejection."""

    why: str
    since_time: float
    digest: str = ""  # the digest of the rejected configuration, or "" if it could not be parsed


def tell_refused(
    emit: Emit, stays: Phrase, why: Words, before: FileRefused | None, *, again: bool
) -> FileRefused:
    """Emit a warning that a file was rejected, and return the record of the rejection.

    `consequence` states which configuration or keys remain active. If `previous` has the same reason, that
    record is returned, and the warning is emitted only if `repeat` is set.
    """
    text = in_english(why)
    is_known = before is not None and before.why == text
    if again or not is_known:
        emit(Kind.CONFIG_REFUSED, Severity.WARNING, say("about", what=stays, why=why))
    return before if before is not None and is_known else FileRefused(text, time.time())
