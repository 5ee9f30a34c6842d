"""The fixed search path for the programs that the agent and its recovery kits run."""

from __future__ import annotations

import shutil

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def find_program(name: str) -> str | None:
    """Return the path of a program on the agent's fixed search path, or None if it is not installed.

    The caller's own PATH is ignored, because it lacks the sbin directories for ordinary users, `su` and cron.
    """
    return shutil.which(name, path=PATH)
