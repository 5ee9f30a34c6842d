"""Reads a secret, such as an SMTP password, from the first line of a file that only the agent's user can
read.
"""

import os
import re
import stat
from pathlib import Path

from agent.notify.contract import NotSentError
from agent.system.text import UNREADABLE, first_line, shell_word

MAX_SECRET_BYTES = 4_096
_ALLOWED_MODES = (0o400, 0o600)


def read_secret(path: Path) -> str:
    """Return the first line of a secret file. The function performs blocking disk I/O.

    Raise NotSentError if the file is unreadable or invalid, or if other users could read it.
    """
    try:
        # O_NONBLOCK keeps the thread from hanging if the path is a named pipe.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        needs_root = isinstance(error, PermissionError) and os.geteuid() != 0
        hint = "use sudo" if needs_root else "write the secret to this file and set its mode to 0400"
        raise NotSentError(f"cannot open {path}: {error.strerror}", hint) from error
    try:
        _check(path, os.fstat(descriptor))
        line = first_line(os.read(descriptor, 4 * MAX_SECRET_BYTES))
    except OSError as error:
        raise NotSentError(f"cannot read {path}: {error.strerror}") from error
    finally:
        os.close(descriptor)
    if not 1 <= len(line.encode()) <= MAX_SECRET_BYTES:
        raise NotSentError(
            f"the first line of {path} must be 1 to {MAX_SECRET_BYTES} bytes long",
            "write the secret on the first line",
        )
    if UNREADABLE in line:
        raise NotSentError(f"{path} is not UTF-8 text", "save it as UTF-8")
    return line


def read_routing_key(path: Path) -> str:
    """Return the PagerDuty integration key in a secret file. Block and raise as `read_secret` does."""
    key = read_secret(path).strip()
    if not re.fullmatch(r"[!-~]{32}", key):
        raise NotSentError(
            f"the first line of {path} is not a PagerDuty integration key, which has 32 characters",
            "write only the key of an Events API v2 integration on that line",
        )
    return key


def _check(path: Path, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise NotSentError(f"{path} is not a regular file")
    if status.st_uid != os.geteuid():
        raise NotSentError(
            f"{path} is owned by uid {status.st_uid}, but the agent runs as uid {os.geteuid()}",
            "change the file's owner with chown",
        )
    if (mode := stat.S_IMODE(status.st_mode)) not in _ALLOWED_MODES:
        raise NotSentError(
            f"{path} has mode {mode:04o}, but a secret file must have mode 0400 or 0600",
            f"chmod 0400 {shell_word(path)}",
        )
