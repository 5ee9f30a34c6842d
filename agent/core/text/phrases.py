"""Translatable messages: the id of a text in agent/i18n, and the values for its placeholders.

A `Phrase` is plain JSON, so an agent of any version can store and forward it without knowing the text.
"""

from collections.abc import Callable, Sequence
from typing import Any, NewType

Phrase = NewType("Phrase", dict[str, Any])
Text = Phrase | str  # a string (a name, or output of a kit or the system) is shown untranslated


def message(id_: str, /, **facts: Text | int | Sequence[Text]) -> Phrase:
    """Return the translatable message with the catalogue id `id_` and the given placeholder values.

    tests/i18n checks each call against the catalogues.
    """
    return Phrase({"id": id_, **facts})


def map_values(value: Any, convert: Callable[[str], str]) -> Any:
    """Apply `convert` to every string among the placeholder values of a phrase, at any depth."""
    if isinstance(value, dict):
        return {key: fact if key == "id" else map_values(fact, convert) for key, fact in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map_values(item, convert) for item in value)
    return convert(value) if isinstance(value, str) else value
