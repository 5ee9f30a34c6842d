"""The result types of `kage doctor` checks, and the error that represents an unavailable fact."""

from dataclasses import dataclass
from enum import Enum


class DoctorOutcome(Enum):
    """The outcome of a `kage doctor` check."""

    OK = "ok"
    PROBLEM = "problem"
    UNKNOWN = "unknown"  # The check could not be evaluated.
    WARNING = "warning"  # The cluster works and can fail over, but a change is advisable.


@dataclass(frozen=True, kw_only=True)
class DoctorVerdict:
    """The result of one `kage doctor` check for one object, such as a node or a route table."""

    outcome: DoctorOutcome
    text: str  # The finding, or the reason why the outcome is unknown.
    remedy: str = ""  # The command or step that fixes the problem; empty if the outcome is OK.


class FactUnavailableError(Exception):
    """A fact that a check needs could not be collected.

    `reason` gives the cause and `remedy` the operator's next step. An instance is stored in place of the
    missing fact, and is raised when a check tries to use that fact.
    """

    def __init__(self, reason: str, remedy: str = "") -> None:
        super().__init__(reason)
        self.reason, self.remedy = reason, remedy


def require_fact[T](fact: T | FactUnavailableError) -> T:
    """Return `fact`, or raise it if it is a FactUnavailableError.

    The check runner converts the exception into an UNKNOWN verdict.
    """
    if isinstance(fact, FactUnavailableError):
        raise fact
    return fact


def ok(text: str) -> DoctorVerdict:
    """Return a verdict that the requirement is met."""
    return DoctorVerdict(outcome=DoctorOutcome.OK, text=text)


def problem(text: str, remedy: str) -> DoctorVerdict:
    """Return a verdict that the requirement is definitely not met, with the `remedy` that fixes it."""
    return DoctorVerdict(outcome=DoctorOutcome.PROBLEM, text=text, remedy=remedy)


def unknown(text: str, remedy: str = "") -> DoctorVerdict:
    """Return a verdict that the requirement could not be evaluated; `text` gives the reason."""
    return DoctorVerdict(outcome=DoctorOutcome.UNKNOWN, text=text, remedy=remedy)


def warning(text: str, remedy: str) -> DoctorVerdict:
    """Return a verdict that advises a change, and does not affect the exit code."""
    return DoctorVerdict(outcome=DoctorOutcome.WARNING, text=text, remedy=remedy)
