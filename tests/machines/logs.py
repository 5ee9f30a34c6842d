"""Helpers for reading the log files of a lab's machines."""

from pathlib import Path


def tails(directory: Path, lines: int = 40) -> str:
    """Return the last `lines` lines of every `*.log` file in `directory`, for failure reports."""
    return "\n".join(
        f"--- {path.name}\n" + "\n".join(path.read_text(errors="replace").splitlines()[-lines:])
        for path in sorted(directory.glob("*.log"))
    )
