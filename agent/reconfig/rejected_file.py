"""Recording and reporting of a changed configuration file or key file that was rejected."""

import time
from dataclasses import dataclass

from agent.api.reports.condition_view import KEY_FILE
from agent.core.effects import Kind
from agent.core.text.output import find_output
from agent.core.text.phrases import Text, message
from agent.i18n import in_english
from agent.notify.conditions import Conditions


@dataclass(frozen=True)
class FileRejection:
    """The reason why a configuration file or key file was rejected, and the time of the first rejection."""

    reason: str
    since_time: float
    digest: str = ""  # the digest of the rejected configuration, or "" if it could not be parsed
    output: str = ""  # the part of the reason that may quote a check's output


def report_rejection(
    conditions: Conditions, file: str, reason: Text, previous: FileRejection | None, *, repeat: bool
) -> FileRejection:
    """Set the condition that `CONFIG_FILE` or `KEY_FILE` was rejected, and return the record of it.

    If `previous` has the same reason, that record is returned, and the warning is emitted only if `repeat` is
    set.
    """
    text = in_english(reason)
    output = find_output(reason)
    is_known = previous is not None and (previous.reason, previous.output) == (text, output)
    consequence = message("keys-stay") if file == KEY_FILE else message("config-stays")
    warning = message("about", what=consequence, why=reason)
    conditions.set(Kind.CONFIG_REFUSED, file, warning, announce=repeat or not is_known)
    return previous if previous is not None and is_known else FileRejection(text, time.time(), output=output)
