"""The table that states, for each cause of a move, how its target is chosen and what can prevent it.

`placement.rank_candidates` applies the criteria, and `move_guards.move_obstacle` applies the guards.

Invariant: readiness is a criterion and never a guard, so it prevents no move.
"""

from enum import Enum, auto
from typing import NamedTuple


class Cause(Enum):
    """The reason for which a hierarchy needs a node."""

    OPERATOR = auto()  # A switchover, a drill or a start, which a health policy may also request.
    MAINTENANCE = auto()  # The owner is in maintenance with `--move`.
    SHUTDOWN = auto()  # The owner's host shuts down, or is prepared for that with `kage leave`.
    FAILURE = auto()  # A resource or a tracked check has failed on the owner.
    REACH = auto()  # A standby reaches more network targets than the owner.
    SWITCHBACK = auto()
    RESTART = auto()  # The hierarchy stops and starts on its owner.
    TAKEOVER = auto()  # The owner is lost.
    PLACEMENT = (
        auto()
    )  # There is no owner, or the nodes might disagree about readiness (`policy.ownership.readiness`).


class Criterion(Enum):
    """A property for which a node is preferred."""

    SUCCESSOR = auto()  # The release names the node.
    REACH = auto()  # The node reaches the most network targets.
    READINESS = auto()
    AVOIDANCE = auto()  # The node has the fewest hierarchies to avoid.
    LAST_OWNER = auto()  # The node ran the hierarchy last, and named no successor.
    # Some of the resources already run on the node. It then also counts as ready and as having nothing to
    # avoid, so that these preferences stop nothing.
    ACTIVE = auto()


class Guard(Enum):
    """A condition under which an owner does not start a move."""

    MAINTENANCE = auto()  # The hierarchy is in maintenance.
    FENCING = auto()  # The hierarchy could not start again until a former owner is fenced.
    BACKOFF = auto()  # The last move for the same maintenance was aborted a short time ago.
    ORDER = auto()  # The hierarchy could not start again, because one in its `waits_for` is down.


class MoveRule(NamedTuple):
    """One row of `RULES`."""

    criteria: tuple[Criterion, ...]  # The most important comes first. The configured priority breaks ties.
    guards: tuple[Guard, ...] = ()
    is_optional: bool = False  # The move ends no outage, so it does not go to an unsupported peer.


# Reach comes first, because a node that reaches fewer targets would hand the hierarchy on.
_HANDOVER = (Criterion.REACH, Criterion.READINESS, Criterion.AVOIDANCE)
# Without a live owner, each node ranks for itself. Reach does not count, because it can change at any moment.
_VACANCY = (Criterion.AVOIDANCE, Criterion.LAST_OWNER, Criterion.ACTIVE)
_RESTARTABLE = (Guard.FENCING, Guard.ORDER)

RULES: dict[Cause, MoveRule] = {
    Cause.OPERATOR: MoveRule(_HANDOVER, _RESTARTABLE, is_optional=True),
    Cause.MAINTENANCE: MoveRule(
        _HANDOVER, (Guard.MAINTENANCE, Guard.BACKOFF, *_RESTARTABLE), is_optional=True
    ),
    Cause.SHUTDOWN: MoveRule(_HANDOVER, (Guard.MAINTENANCE,)),
    Cause.FAILURE: MoveRule(_HANDOVER, (Guard.MAINTENANCE,)),
    Cause.REACH: MoveRule(_HANDOVER, (Guard.MAINTENANCE, *_RESTARTABLE)),
    # Any other order than the priority would cause a second switchback.
    Cause.SWITCHBACK: MoveRule((), (Guard.MAINTENANCE, *_RESTARTABLE), is_optional=True),
    Cause.RESTART: MoveRule((), _RESTARTABLE),
    # A hierarchy without a live owner is already down, so only `preconditions` can delay its start.
    Cause.TAKEOVER: MoveRule((Criterion.SUCCESSOR, Criterion.READINESS, *_VACANCY)),
    Cause.PLACEMENT: MoveRule((Criterion.SUCCESSOR, *_VACANCY)),
}
