"""Helpers that create shell scripts for tests and inspect the processes that the scripts start."""

from pathlib import Path

import psutil


def script(tmp_path: Path, body: str) -> str:
    """Write an executable shell script with the given body, and return its path."""
    path = tmp_path / "script"
    path.write_text(f"#!/bin/sh\n{body}")
    path.chmod(0o755)
    return str(path)


def pids_in(path: Path, count: int) -> list[int]:
    """Return the pids that a script wrote to `path`, or [] unless the file contains exactly `count` pids."""
    words = path.read_text().split() if path.exists() else []
    return [int(word) for word in words] if len(words) == count else []


def is_process_running(pid: int) -> bool:
    """Return whether the process is running. A zombie counts as not running."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
