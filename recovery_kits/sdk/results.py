"""What a kit answers: a resource's health, what would go wrong, and how an action has failed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from agent.core.enums import Health

Part = Literal["files", "disks", "network devices"]  # of a node, which a resource may bring
EVERY_PART: tuple[Part, ...] = get_args(Part)


class KitError(Exception):
    """An action failed. Reads `ip-vip: restore: no such device eth9`.

    `missing`: what it would start or stop isn't on this node (a script, a unit): nothing was begun.
    `everywhere`: it would fail on every node, such as for a route table that somebody deleted: nothing moves.
    """

    def __init__(
        self, tag: str, action: str, reason: str, *, missing: bool = False, everywhere: bool = False
    ) -> None:
        super().__init__(f"{tag}: {action}: {reason}")
        self.tag, self.action, self.reason = tag, action, reason
        self.missing, self.everywhere = missing, everywhere


class Unanswered(KitError):
    """Nobody could tell whether it worked: the outcome is UNKNOWN, not FAILED."""


class WorksInPart(KitError):
    """It is in service, though not all of it: what rests on it may start, and people are told what lacks.

    Such as one of two route tables that somebody deleted: clients of the other are served.
    """


class NotShownYet(WorksInPart):
    """A service accepted the change and shows something older: it is in service, watched and reported."""


class CommandFailed(Exception):
    """A command ended with a code other than 0. `output` is the tail of what it printed."""

    def __init__(self, argv: Sequence[str], code: int, output: str) -> None:
        as_another_user = argv[0] == "setpriv" and "--" in argv[:-1]
        program = argv[argv.index("--") + 1] if as_another_user else argv[0]
        super().__init__(f"{program} exited with {code}: {output.strip() or '(no output)'}")
        self.argv, self.code, self.output = tuple(argv), code, output


@dataclass(frozen=True)
class Check:
    """The answer of `quick_check`: a health and, unless OK, why."""

    health: Health
    why: str = ""
    everywhere: bool = False  # it is the same on every node: an alarm, and nothing moves
    say_again: bool = False  # `reassert` it, where the kit does: what shows may be old, or a new change

    @classmethod
    def ok(cls) -> Check:
        """It works."""
        return cls(Health.OK)

    @classmethod
    def failed(cls, why: str, *, everywhere: bool = False) -> Check:
        """It certainly doesn't work, or isn't in service here."""
        return cls(Health.FAILED, why, everywhere)

    @classmethod
    def unknown(cls, why: str) -> Check:
        """Nobody could tell."""
        return cls(Health.UNKNOWN, why)

    @classmethod
    def not_shown(cls, why: str) -> Check:
        """What a service accepted a while ago doesn't show, or not any more; it is said again."""
        return cls(Health.UNKNOWN, why, say_again=True)


@dataclass(frozen=True)
class Finding:
    """Something `validate` found that would make an action fail, or is a `note`, and what fixes it."""

    problem: str
    remedy: str
    certain: bool = True  # False: nobody could tell, such as while AWS doesn't answer
    note: bool = False  # True: worth knowing, but no action fails for it
    of: Part | None = None  # what is wrong or missing is one of these; None: any that the kit `looks_at`
