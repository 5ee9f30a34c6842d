"""Tells a `kage` process that what it prints goes into a support bundle, and so must omit certain texts."""

import os
from enum import StrEnum

from agent.core.text.output import join_output

VARIABLE = "KAGE_WITHHOLD"


class Withheld(StrEnum):
    """The texts that a command omits."""

    OUTPUT = "output"  # The output of applications, scripts and checks.
    FREE_TEXT = "free-text"  # Also all that a guest does not see, because an older node does not separate it.


def find_withheld() -> str:
    """Return the value of `Withheld` that applies to this process, or "" if an operator reads its output."""
    return os.environ.get(VARIABLE, "")


def join_unless_withheld(reason: str, output: str) -> str:
    """Return a reason, followed by its output if an operator reads what this process prints."""
    return reason if find_withheld() else join_output(reason, output)
