"""Sorts the causes of incidents into kinds, so that a new fault can be told from a retry or a rewording.

The kind follows from the IDs in a cause's phrase, so the incidents that earlier releases stored have one too.
"""

from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Any, NamedTuple

from agent.api.reports.readiness_checks import SETTINGS_CHECKS, CheckId
from agent.core.text.phrases import Phrase


class FaultKind(IntEnum):
    """A group of symptoms that usually have one cause. Announcements store the values."""

    APPLICATION = 1  # A resource fails, or a host is not set up for it.
    NODE = 2
    REPLICA = 3
    ACCESS = 4  # AWS or the arbiter denies requests, or does not respond.
    CLIENT_PATH = 5
    CONDITION = 6
    BACKENDS = 7
    SETTINGS = 8  # A standby could take over, but not with the owner's settings.
    IMPAIRMENT = 9  # A resource has failed on the owner, but still does its work.
    TASK = 10  # A background task that a takeover needs keeps failing.


class Fault(NamedTuple):
    """One reason why a node is no standby, or why one more failure may stop the service nevertheless."""

    kind: FaultKind
    node: str
    why: Phrase
    may_be_planned: bool = False  # whether planned work can cause such a fault


ACCESS_CHECKS = frozenset({CheckId.AWS_ACCESS, CheckId.FENCING})
_KIND_BY_ID = {
    "incident-node-lost": FaultKind.NODE,
    "incident-node-restarted": FaultKind.NODE,
    "incident-agent-stopped": FaultKind.NODE,
    "incident-ownership-lost": FaultKind.NODE,
    "incident-stale-replica": FaultKind.REPLICA,
    "incident-no-arbiter": FaultKind.ACCESS,
    "incident-no-quorum": FaultKind.ACCESS,
    "incident-no-answer": FaultKind.CLIENT_PATH,
    "incident-cannot-probe": FaultKind.CLIENT_PATH,
    "incident-no-backends": FaultKind.BACKENDS,
}
# The value that holds the original cause, for each phrase that only adds to one.
_INNER_CAUSE = {
    "clauses": "clauses",
    "incident-overrun": "why",
    "incident-confirming": "why",
    "incident-later-cause": "earlier",
}


def classify(cause: object) -> set[FaultKind]:
    """Return the kinds of the faults that a phrase, a text or a list of those names."""
    if isinstance(cause, (list, tuple)):
        return {kind for item in cause for kind in classify(item)}
    if not isinstance(cause, Mapping):
        return {FaultKind.APPLICATION}
    if cause.get("risk") in list(FaultKind):
        return {FaultKind(cause["risk"])}
    if cause.get("condition"):
        return {FaultKind.CONDITION}
    if cause.get("check") in ACCESS_CHECKS:
        return {FaultKind.ACCESS}
    if cause.get("check") in SETTINGS_CHECKS:
        return {FaultKind.SETTINGS}
    id_ = str(cause.get("id"))
    if id_ in _INNER_CAUSE:
        return classify(cause.get(_INNER_CAUSE[id_]))
    return {_KIND_BY_ID.get(id_, FaultKind.APPLICATION)}


def is_risk(cause: Mapping[str, Any]) -> bool:
    """Return whether a cause names only faults of the module `risks`, which leave the standbys in place."""
    clauses = cause.get("clauses") or [cause]
    return all(isinstance(clause, Mapping) and "risk" in clause for clause in clauses)


def list_explained(causes: Iterable[object]) -> set[FaultKind]:
    """Return the kinds of `causes` and of their consequences, none of which needs another incident."""
    kinds = classify(list(causes))
    return kinds | {FaultKind.REPLICA} if FaultKind.NODE in kinds else kinds
