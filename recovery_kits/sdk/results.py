"""The results that a kit reports to the agent: health checks, validation findings and action errors."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Literal, get_args

from agent.core.enums import Health
from agent.core.text.phrases import Phrase
from agent.system.quotations import join_decisive_first, replace_bodies

# A category of host objects that a resource can provide or need. See `Kit.brings` and `Kit.looks_at`.
Part = Literal["files", "disks", "network devices"]
EVERY_PART: tuple[Part, ...] = get_args(Part)
LAST_LINES = 5  # The number of trailing output lines that an error message shows.


def last_lines(output: str) -> str:
    """Return the last non-blank lines of a command's output, which usually explain its error.

    A usage text that follows the error, as mkfs prints it, is left out. A long result begins with its
    decisive line, and an XML, HTML or JSON document is replaced with its message.
    """
    lines = [line for line in replace_bodies(output).splitlines() if line.strip()]
    lines = list(takewhile(lambda line: not line.lstrip().lower().startswith("usage:"), lines)) or lines
    return join_decisive_first(lines[-LAST_LINES:])


class KitError(Exception):
    """Raised by a kit when an action has failed. `Kit.error` creates one.

    The string form is `TAG: ACTION: REASON`, for example `ip-vip: restore: no such device eth9`.

    Set `missing` if the script, unit or other object to start or stop does not exist on this node, so that
    the action changed nothing. Set `everywhere` if the action would fail on every node, for example because a
    route table has been deleted. The agent then raises an alarm and does not fail over.

    `output` is described at `Check.output`.
    """

    def __init__(
        self,
        tag: str,
        action: str,
        reason: str,
        *,
        missing: bool = False,
        everywhere: bool = False,
        output: str = "",
    ) -> None:
        super().__init__(f"{tag}: {action}: {reason}")
        self.tag, self.action, self.reason = tag, action, reason
        self.output = output
        self.missing, self.everywhere = missing, everywhere


class Unanswered(KitError):  # noqa: N818
    """Raised by a kit when the result of an action is unknown, for example because an API did not respond.

    The outcome is UNKNOWN instead of FAILED, so the agent retries `restore` or `recover` and does not fail
    over.
    """


class WorksInPart(KitError):  # noqa: N818
    """Raised by a kit when an action has partly succeeded, so that the resource is in service but degraded.

    The agent starts the dependent resources and raises an alarm with the reason. For example, if one of two
    route tables has been deleted, the clients that use the other are still served.
    """


class NotShownYet(WorksInPart):
    """Raised by a kit when an eventually consistent API has accepted a change but still returns the old
    state.

    The agent treats the resource as in service, keeps monitoring it and raises an alarm.
    """


class CommandFailed(Exception):  # noqa: N818
    """Raised when a command exits with a non-zero status.

    `code` is the exit status, which is negative for a signal. `output` is the end of the command's stdout and
    stderr, and the string form shows its last lines. For an application, a script or a check, report
    `summary` as the reason instead, and pass `last_lines` on as its output.
    """

    def __init__(self, argv: Sequence[str], code: int, output: str) -> None:
        as_another_user = argv[0] == "setpriv" and "--" in argv[:-1]
        program = argv[argv.index("--") + 1] if as_another_user else argv[0]
        self.summary = f"{program} exited with code {code}"
        self.last_lines = last_lines(output)
        super().__init__(f"{self.summary}: {self.last_lines or '(no output)'}")
        self.argv, self.code, self.output = tuple(argv), code, output


def split_error(error: BaseException) -> tuple[str, str]:
    """Return the reason and the output of an error that may come from an application, a script or a check."""
    return (error.summary, error.last_lines) if isinstance(error, CommandFailed) else (str(error), "")


@dataclass(frozen=True)
class Check:
    """The result of `Kit.quick_check`: the resource's health and, unless that is OK, the reason (`why`)."""

    health: Health
    why: str = ""
    # The failure affects every node, so the agent raises an alarm and does not fail over.
    everywhere: bool = False
    # Requests a call of `Kit.reassert`. The observed state may be a stale read, or
    # another client may have overwritten the change.
    say_again: bool = False
    # What the application, a script or a check has printed. Operators see it after `why`, but it does not
    # leave the hosts. See `Kit.separates_output`.
    output: str = field(default="", compare=False)
    # The resource has failed and needs another node, but still does its work, so the service is not down.
    serves: bool = False

    @classmethod
    def ok(cls) -> Check:
        """Return the result for a resource that is in service on this node and healthy."""
        return cls(Health.OK)

    @classmethod
    def failed(cls, why: str, *, everywhere: bool = False, output: str = "", serves: bool = False) -> Check:
        """Return the result for a resource that has definitely failed or is not in service on this node.

        The agent tries local recovery and then a failover. Set `everywhere` if the failure affects every
        node, in which case the agent only raises an alarm. Set `serves` if the resource still does its work
        despite the failure. That changes only what the agent reports.
        """
        return cls(Health.FAILED, why, everywhere, output=output, serves=serves)

    @classmethod
    def drifted(cls, why: str) -> Check:
        """Return the result for a setting outside this host that another tool has changed or deleted.

        The health is FAILED. If the resource allows local recovery, the agent calls `Kit.reassert` instead
        of `Kit.recover`, and does not count that towards `max_recoveries`.
        """
        return cls(Health.FAILED, why, say_again=True)

    @classmethod
    def unknown(cls, why: str, *, output: str = "") -> Check:
        """Return the result for a resource whose health cannot be determined.

        The agent raises an alarm and does not fail over.
        """
        return cls(Health.UNKNOWN, why, output=output)

    @classmethod
    def not_shown(cls, why: str) -> Check:
        """Return the result for a change that an eventually consistent API accepted recently but does not
        show.

        The health is UNKNOWN, and the agent calls `Kit.reassert` to apply the change again if the kit
        `reasserts`.
        """
        return cls(Health.UNKNOWN, why, say_again=True)


@dataclass(frozen=True)
class Finding:
    """A problem detected by `Kit.validate` that would make an action fail, with a suggested fix
    (`remedy`).
    """

    problem: str
    remedy: str
    certain: bool = True  # False if the check was inconclusive, for example because AWS did not respond.
    note: bool = False  # True for an informational finding that does not make any action fail.
    # The category of the faulty or missing object. None means any category in the kit's `looks_at`.
    of: Part | None = None
    # True if AWS denied a request or did not respond, or if a setting of the account would keep the clients
    # from following the resource. This prevents a planned move to the node.
    # Together with `note`, it names access that remains unproved, which `kage ready` shows.
    access: bool = False
    # The key path of the faulty setting, relative to the resource's table or to the file, such as ("raw", 2).
    # The finding is then reported with the line of that setting.
    key: tuple[str | int, ...] = ()
    # The file whose absence is the problem. `kage ready` reports each such file once for a resource.
    path: str = field(default="", compare=False)
    phrase: Phrase | None = field(default=None, compare=False)  # The agent's translatable form of `problem`.
    # The virtual addresses, in CIDR notation, that no client can reach while they are on this node.
    unreachable: str = ""
    # Identifies the kind of problem for programs, such as `kage protect`, which fixes some kinds itself.
    code: str = field(default="", compare=False)
    output: str = field(default="", compare=False)  # It explains `problem`. See `Check.output`.
