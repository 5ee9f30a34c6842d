"""The cause of a fault, as data that the status, the incidents and the console share."""

from __future__ import annotations

import msgspec

# The IDs that a node reports for its own resources, most decisive first. The verified facts precede the
# application's own line, which precedes the answer of its check and the plain observation.
DISK_FULL = "disk-full"
NO_INODES = "no-inodes"
READ_ONLY = "read-only"
OUT_OF_MEMORY = "out-of-memory"
PORT_TAKEN = "port-taken"
CERTIFICATE_EXPIRED = "certificate-expired"
LOG_LINE = "log-line"
CHECK_ANSWER = "check-answer"
OBSERVED = "observed"
FACTS = (DISK_FULL, NO_INODES, READ_ONLY, OUT_OF_MEMORY, PORT_TAKEN, CERTIFICATE_EXPIRED)
ORDER = (*FACTS, LOG_LINE, CHECK_ANSWER, OBSERVED)


class UntriedSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings that have followed to a node, and with which their hierarchy has never run there."""

    files: str  # The first paths, separated by commas.
    restore_command: str  # It restores the previous versions on that node.


class Cause(msgspec.Struct, frozen=True, kw_only=True):
    """The reason for a fault: the ID of a text in the section `cause` of the catalogues, and its values.

    The text is a clause that names neither the nodes nor the resource, so one entry can serve several nodes.
    """

    id: str
    values: dict[str, str | list[str]] = msgspec.field(default_factory=dict)
    nodes: list[str] = msgspec.field(default_factory=list)  # The nodes on which the fault was found.
    hierarchy: str = ""
    tag: str = ""  # The affected resource. Empty if the fault concerns no single resource.
    since_time: float | None = None  # The time at which the fault was first found.
    # The application's decisive line, or else the answer of its check, if a verified fact outranks it.
    evidence: str = ""
    is_waiting: bool = False  # The resource has not failed. Its start still waits for the health check.
    # The cause only says that the resource has stopped, and the result of its recovery may say why.
    is_provisional: bool = False
    is_failed_start: bool = False  # A start or a recovery has failed, rather than only a check.
    untried: UntriedSettings | None = None  # Set if the start has used such settings.

    @property
    def is_fact(self) -> bool:
        """Return whether a node has verified the cause, rather than quoted what it saw."""
        return self.id in FACTS

    @property
    def rank(self) -> int:
        """Return the position in `ORDER`. Any other ID ranks with the verified facts, after them."""
        return ORDER.index(self.id) if self.id in ORDER else len(FACTS) - 1
