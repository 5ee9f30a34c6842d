"""Tells a `kage` process that what it prints goes into a support bundle, and so must omit all output."""

import os

from agent.core.text.output import join_output

VARIABLE = "KAGE_WITHHOLD"


def is_withheld() -> bool:
    """Return whether this process must omit the output of applications, scripts and checks."""
    return bool(os.environ.get(VARIABLE))


def join_unless_withheld(reason: str, output: str) -> str:
    """Return a reason, followed by its output if an operator reads what this process prints."""
    return reason if is_withheld() else join_output(reason, output)
