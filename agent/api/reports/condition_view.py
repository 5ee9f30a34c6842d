"""The form in which an active condition is sent to peers and returned by the API."""

from typing import Any

import msgspec

# The subjects of the conditions about a rejected file.
CONFIG_FILE = "configuration file"
KEY_FILE = "key file"


class ConditionView(msgspec.Struct, frozen=True, kw_only=True):
    """A lasting fault on one node. It is complete, so that the reader does not have to know its kind."""

    node: str
    kind: str
    subject: str  # The faulty object, such as a notification destination.
    state: str = "degraded"  # The health state that the condition causes.
    service: str = ""  # The affected hierarchy or managed pool. Empty if it concerns the node.
    text: str  # In English.
    phrase: dict[str, Any] | None = None  # The translatable form of `text`. None if a kit wrote the text.


def is_timely_stop(view: ConditionView) -> bool:
    """Return whether a condition is no fault, but only describes a slow stop that is within its timeout."""
    return (view.kind, view.state) == ("action-prolonged", "healthy")
