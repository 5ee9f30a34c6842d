"""The language of events and verdicts on the screen. LANG doesn't choose it: scripts may read the English."""

from __future__ import annotations

import functools
import os

from agent.cli.ui.terminal import complain
from agent.i18n import LANGUAGES


def language() -> str:
    """By KAGE_LANG, which may be the name of a locale; else English."""
    return _known(os.environ.get("KAGE_LANG") or "en")


@functools.cache  # it complains once
def _known(wanted: str) -> str:
    if (name := wanted.partition("_")[0]) in LANGUAGES:
        return name
    complain(f"KAGE_LANG is {wanted!r}: English is shown", f"set it to {' or '.join(LANGUAGES)}")
    return "en"
