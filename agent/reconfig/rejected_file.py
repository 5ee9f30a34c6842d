"""Recording and reporting of a changed configuration file or key file that was rejected."""

from __future__ import annotations

import time
from dataclasses import dataclass

from agent.core.effects import Kind, Severity
from agent.core.phrases import Phrase, Text, message
from agent.i18n import in_english
from agent.runtime.context import Emit


@dataclass(frozen=True)
class FileRejection:
    """The reason why a configuration file or key file was rejected, and the time of the first rejection."""

    reason: str
    since_time: float
    digest: str = ""  # the digest of the rejected configuration, or "" if it could not be parsed


def report_rejection(
    emit: Emit, consequence: Phrase, reason: Text, previous: FileRejection | None, *, repeat: bool
) -> FileRejection:
    """Emit a warning that a file was rejected, and return the record of the rejection.

    `consequence` states which configuration or keys remain active. If `previous` has the same reason, that
    record is returned, and the warning is emitted only if `repeat` is set.
    """
    text = in_english(reason)
    is_known = previous is not None and previous.reason == text
    if repeat or not is_known:
        emit(Kind.CONFIG_REFUSED, Severity.WARNING, message("about", what=consequence, why=reason))
    return previous if previous is not None and is_known else FileRejection(text, time.time())
