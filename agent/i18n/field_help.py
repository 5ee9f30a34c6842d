"""Translations of the help that the console's forms show for their main fields.

The English help is the description of the key, so `fields/` has a file for each other language. A file maps
the name of a kit, "hierarchy", "resource" or "comm_path" to the help of each key. "kit" is a kit's summary.
"""

import functools
from pathlib import Path

from agent.decoding import decode_json
from agent.i18n import LANGUAGES


def translate_help(subject: str, key: str) -> dict[str, str]:
    """Return the help of a key in each language other than English that has one. Blocks on the first call."""
    found = {language: subjects.get(subject, {}).get(key) for language, subjects in _load().items()}
    return {language: text for language, text in found.items() if text}


@functools.cache
def _load() -> dict[str, dict[str, dict[str, str]]]:
    directory = Path(__file__).with_name("fields")
    return {
        language: decode_json((directory / f"{language}.json").read_bytes(), type=dict[str, dict[str, str]])
        for language in LANGUAGES
        if language != "en"
    }
