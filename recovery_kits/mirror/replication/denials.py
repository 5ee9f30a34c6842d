"""Detects NBD connections that SELinux has broken, because the socket lacked the label of `nbd.selinux`.

The evidence comes from the kernel's log, because Red Hat's policy keeps this denial out of the audit log.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from agent.system.blocking import BlockingRunner
from agent.system.manual import page
from recovery_kits.linux import kernel
from recovery_kits.mirror.nbd import selinux

DENIAL_REASON = (
    "SELinux denied a confined process's I/O on the replication socket. Install a kernel with the fix from "
    "Linux 6.18, or allow the agent to label that socket; "
    f"see {page('docs/reference/supported-systems.md')}#selinux"
)
_DENIAL = re.compile(r"block nbd(\d+): (?:Send|Receive) \w+ failed \(result -13\)")
_MAX_LOG_RECORDS = 100_000
_LOG_READER = BlockingRunner("the kernel's log", timeout_s=2.0, max_pending=64)


class DenialLog:
    """A reader of the kernel's log that finds denied NBD I/O. It does nothing between calls."""

    def __init__(self, log: int | None) -> None:
        self._log = log

    @classmethod
    @contextmanager
    def follow(cls) -> Iterator[DenialLog]:
        """Follow the kernel's log during the block. Without SELinux, nothing is opened or found."""
        with ExitStack() as stack:
            yield cls(stack.enter_context(kernel.follow_log()) if selinux.is_enabled() else None)

    async def read_denied_devices(self) -> set[int]:
        """Return the indexes of the NBD devices whose I/O has been denied since the previous call."""
        if (log := self._log) is None:
            return set()

        def read() -> set[int]:
            matches = map(_DENIAL.match, kernel.read_warnings(log, _MAX_LOG_RECORDS))
            return {int(match[1]) for match in matches if match}

        try:
            return await _LOG_READER.run(read)
        except OSError:  # The next call continues where this one has stopped.
            return set()
