"""Reads the build options and the log of the running kernel."""

import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from recovery_kits.contract import CommandFailed

_CONFIGURATIONS = ("/boot/config-{}", "/lib/modules/{}/config")
_LOG = "/dev/kmsg"
_RECORD_BYTES, _MAX_RECORDS, _MAX_MESSAGES = 8192, 500, 3
_WARNING = 4  # A higher priority value is less severe, or belongs to a message from a process.


def lacks_option(option: str) -> bool:
    """Return whether the kernel's configuration file shows that `option` is off. Performs blocking I/O."""
    for template in _CONFIGURATIONS:
        with suppress(OSError):
            return f"# {option} is not set".encode() in Path(template.format(os.uname().release)).read_bytes()
    return False


@contextmanager
def explained_by_kernel(pattern: str) -> Iterator[None]:
    """Add the kernel's new warnings that match `pattern` to a CommandFailed from the `with` block.

    Programs such as mount and mdadm get only an error number, while the reason goes to the kernel's log. If
    that log is unreadable, as in a container, the error stays unchanged.
    """
    with follow_log() as log:
        try:
            yield
        except CommandFailed as error:
            warnings = () if log is None else read_warnings(log)
            if not (messages := [text for text in warnings if re.search(pattern, text, re.IGNORECASE)]):
                raise
            output = f"{error.output}\nthe kernel logged: {'; '.join(messages[:_MAX_MESSAGES])}"
            raise CommandFailed(error.argv, error.code, output) from error


@contextmanager
def follow_log() -> Iterator[int | None]:
    """Provide a descriptor at the end of the kernel's log, or None if the log is unreadable."""
    with ExitStack() as cleanup:
        log = None
        with suppress(OSError):
            descriptor = os.open(_LOG, os.O_RDONLY | os.O_NONBLOCK)
            cleanup.callback(os.close, descriptor)
            os.lseek(descriptor, 0, os.SEEK_END)
            log = descriptor
        yield log


def read_warnings(log: int, max_records: int = _MAX_RECORDS) -> Iterator[str]:
    """Yield the unread warnings and errors. The format is in Documentation/ABI/testing/dev-kmsg."""
    for _ in range(max_records):
        try:
            records = os.read(log, _RECORD_BYTES).decode(errors="replace")
        except BrokenPipeError:  # Unread records were overwritten. The next read returns the oldest one left.
            continue
        except OSError:  # A read fails at the end of the log.
            return
        if not records:
            return
        for priority, text in re.findall(r"^(\d+),[^;]*;(.*)", records, re.MULTILINE):
            if int(priority) <= _WARNING:
                yield text
