"""Reads the logs that the user's applications have written on a node of the demo."""

import stat
from contextlib import suppress
from pathlib import Path

from agent.system.text import one_line

_MAX_FILES = 3
_MAX_LINES = 3
_MAX_BYTES = 1_000


def read_log_tails(root: Path) -> list[str]:
    """Return the last lines of the newest files in the /var/log below `root`, each after its file's path."""
    files = []
    with suppress(OSError):  # The node can go down, and a log can be rotated, at any time.
        for path in (root / "var/log").rglob("*"):
            status = path.lstat()
            if stat.S_ISREG(status.st_mode) and status.st_size:
                files.append((status.st_mtime, path, status.st_size))
    lines = []
    for _, path, size in sorted(files)[-_MAX_FILES:]:
        with suppress(OSError), path.open("rb") as file:
            file.seek(max(0, size - _MAX_BYTES))
            tail = file.read(_MAX_BYTES).decode(errors="replace").splitlines()[-_MAX_LINES:]
            lines += [one_line(f"/{path.relative_to(root)}: {line}") for line in tail]
    return lines
