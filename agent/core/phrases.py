"""What a notice says, as facts: the id of a text in agent/i18n, and the values that the text names.

A phrase is plain JSON, so any version can store it and hand it on, whether or not it knows the text.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NewType

Phrase = NewType("Phrase", dict[str, Any])
Words = Phrase | str  # a string is a name, or what a kit or the system said: it is shown as it is


def say(id_: str, /, **facts: Words | int | Sequence[Words]) -> Phrase:
    """Return a message with its values. tests/i18n checks each call against the catalogues."""
    return Phrase({"id": id_, **facts})
