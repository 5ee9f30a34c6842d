"""Commands for tests to run, and what becomes of their processes."""

from __future__ import annotations

from pathlib import Path

import psutil


def script(tmp_path: Path, body: str) -> str:
    """An executable shell script."""
    path = tmp_path / "script"
    path.write_text(f"#!/bin/sh\n{body}")
    path.chmod(0o755)
    return str(path)


def pids_in(path: Path, count: int) -> list[int]:
    """The pids that a script wrote down, once there are that many; else []."""
    words = path.read_text().split() if path.exists() else []
    return [int(word) for word in words] if len(words) == count else []


def lives(pid: int) -> bool:
    """Whether a process runs (a zombie that nobody has reaped doesn't)."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
