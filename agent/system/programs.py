"""Where the programs are that the agent and its kits run, whoever asks."""

from __future__ import annotations

import shutil

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def find_program(name: str) -> str | None:
    """As a command finds it: the PATH of an ordinary user, of `su` and of cron lacks the sbin folders."""
    return shutil.which(name, path=PATH)
