"""The cause of a fault, as data that the status, the incidents and the console share."""

import msgspec

from agent.core.text.output import join_output, separate_output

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
LINE_SEPARATOR = " | "  # It joins the lines of the evidence in an event, which has a single line.


class UntriedSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings that have followed to a node, and with which their hierarchy has never run there."""

    files: str  # The first paths, separated by commas.
    restore_command: str  # It restores the previous versions on that node.


class Observation(msgspec.Struct, frozen=True, kw_only=True):
    """Something that a node has verified, but that is not proved to be the cause. It has an ID of `Cause`."""

    id: str
    values: dict[str, str | list[str]] = msgspec.field(default_factory=dict)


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
    # What the agent has observed, in its own words. It replaces a log line outside the hosts. If it is
    # None, any value of the cause may contain output.
    reason: str | None = None
    output: str = ""  # The output of the script or check that explains the value `why` or `answer`.
    lines: list[str] = []  # The lines of the application's output that are the evidence for the failure.
    observations: list[Observation] = []

    def reveal(self) -> Cause:
        """Return the cause for an operator, with the output in its values."""
        values = {
            name: join_output(str(value), self.output) if name in ("why", "answer") else value
            for name, value in self.values.items()
        }
        return msgspec.structs.replace(self, values=values) if self.output else self

    def conceal(self) -> Cause:
        """Return the cause with all that a program has printed in `output`, and none of it elsewhere."""
        lines = LINE_SEPARATOR.join(self.lines)
        if self.is_fact or (self.reason is not None and self.id != LOG_LINE):
            output = LINE_SEPARATOR.join(filter(None, (self.output, lines))) or self.evidence
            return msgspec.structs.replace(self, evidence="", output=output, lines=[])
        quoted = next(
            (str(self.values[name]) for name in ("line", "answer", "why") if name in self.values), ""
        )
        why = separate_output(quoted, None)[0] if self.reason is None else self.reason
        return msgspec.structs.replace(
            self, id=OBSERVED, values={"why": why}, evidence="", reason=why, output=lines or quoted, lines=[]
        )

    @property
    def is_fact(self) -> bool:
        """Return whether a node has verified the cause, rather than quoted what it saw."""
        return self.id in FACTS

    @property
    def rank(self) -> int:
        """Return the position in `ORDER`. Any other ID ranks with the verified facts, after them."""
        return ORDER.index(self.id) if self.id in ORDER else len(FACTS) - 1
