"""Selects the language in which `kage` prints events and hierarchy summaries.

Only KAGE_LANG is used. LANG is ignored because scripts may parse the English output.
"""

import functools
import os

from agent.i18n import LANGUAGES
from agent.terminal.output import print_error


def language() -> str:
    """Return the language code from KAGE_LANG (a code or a locale such as ja_JP), or "en" by default."""
    return _resolve_language(os.environ.get("KAGE_LANG") or "en")


@functools.cache  # Caching ensures that the warning is printed only once.
def _resolve_language(requested: str) -> str:
    if (name := requested.partition("_")[0]) in LANGUAGES:
        return name
    print_error(
        f"unsupported KAGE_LANG {requested!r}; using English", f"set KAGE_LANG to {' or '.join(LANGUAGES)}"
    )
    return "en"
