"""The table that states which checks precede each kind of planned move or stop, and in which order.

`planned_moves` runs the checks, and docs/reference/moves.md shows the table. The core's own guards, which
apply to every move afterwards, are in `agent.core.policy.moves.move_rules`.

To add a cause, add a member to `MoveCause` and its row to `MOVE_CHECKS`. To add a check, add a member to
`Check` and its step to `PlannedMoves._run`. Then name either in tests/docs/moves_page.py.

Invariant: a failover and a host shutdown have no row, because they never wait for a check.
"""

from enum import Enum, auto
from typing import NamedTuple


class Check(Enum):
    """One step before a planned move. A step with two parts gets both results from the same request."""

    OPERATION = auto()  # No guided operation forbids the move of one of the hierarchies.
    NODE_OPERATION = auto()  # No guided operation needs the node, even for a hierarchy that does not move.
    CATCH_UP = auto()  # The standbys get time to copy the owner's latest settings. This step never fails.
    READINESS = auto()  # A standby passes a readiness check, and becomes the target.
    STOP = auto()  # The owner's kits find no obstacle to the stop.
    OPERATION_AND_STOP = auto()  # In addition, a guided operation counts as an obstacle.
    ACCESS = auto()  # The target proves its access to AWS.
    START = auto()  # The target's kits find no certain failure.
    ACCESS_AND_START = auto()
    PROBE = auto()  # The target repeats its client probes, as in START. READINESS has checked the rest.
    OUTAGE = auto()  # AWS neither throttles the target nor fails to respond to it.
    FINDINGS = auto()  # The target has no finding that is marked `Move.NO_SWITCHBACK`.


class MoveCause(Enum):
    """The origin of a planned move, a planned stop, or a prediction of either."""

    SWITCHOVER = auto()  # The agent chooses the target.
    NAMED_SWITCHOVER = auto()
    LEAVE = auto()
    MAINTENANCE_COMMAND = auto()  # Each of the moves then has the cause MAINTENANCE.
    RESTART = auto()  # This includes the stop for `kage unprotect`.
    DRILL = auto()  # A drill of a switchover or of a failed resource.
    LEAVE_DRILL = auto()
    NODE_LOSS_DRILL = auto()
    DRILL_UNDO = auto()
    SWITCHOVER_PLAN = auto()
    LEAVE_PLAN = auto()
    NODE_LOSS_PLAN = auto()
    HEALTH_PROPOSAL = auto()  # A health policy is about to move a hierarchy, or to ask for approval.
    HEALTH_MOVE = auto()
    SCHEDULED_EVENT = auto()  # The moves then have the cause MAINTENANCE, and are forced.
    MAINTENANCE = auto()
    REACH = auto()
    SWITCHBACK = auto()
    RETURN = auto()  # The clients have lost the hierarchy after a planned move.


class Row(NamedTuple):
    """One row of `MOVE_CHECKS`."""

    checks: tuple[Check, ...]  # They run in this order, and the first failure ends them.
    # The checks that run instead after `--force`, or when a scheduled AWS event leaves no time. None means
    # that nothing overrides the checks.
    forced: tuple[Check, ...] | None = None
    leaves: bool = False  # The node leaves, so a hierarchy with `on_shutdown = "stop"` has no start to check.
    tries_each_standby: bool = False  # START fails only if it fails on every standby, despite a target.


MOVE_CHECKS: dict[MoveCause, Row] = {
    MoveCause.SWITCHOVER: Row(
        (Check.CATCH_UP, Check.READINESS, Check.OPERATION, Check.OPERATION_AND_STOP, Check.PROBE)
    ),
    MoveCause.NAMED_SWITCHOVER: Row(
        (Check.OPERATION, Check.CATCH_UP, Check.OPERATION_AND_STOP, Check.ACCESS_AND_START), forced=()
    ),
    MoveCause.LEAVE: Row(
        (Check.CATCH_UP, Check.NODE_OPERATION, Check.OPERATION_AND_STOP, Check.ACCESS_AND_START),
        forced=(),
        leaves=True,
    ),
    MoveCause.MAINTENANCE_COMMAND: Row((Check.CATCH_UP, Check.OPERATION_AND_STOP, Check.START)),
    MoveCause.RESTART: Row((Check.STOP,)),
    MoveCause.DRILL: Row(
        (Check.OPERATION, Check.OPERATION_AND_STOP, Check.ACCESS_AND_START), forced=(Check.OPERATION,)
    ),
    MoveCause.LEAVE_DRILL: Row(
        (Check.OPERATION, Check.NODE_OPERATION, Check.OPERATION_AND_STOP, Check.ACCESS_AND_START),
        forced=(Check.OPERATION,),
        leaves=True,
    ),
    MoveCause.NODE_LOSS_DRILL: Row((Check.OPERATION, Check.ACCESS_AND_START), forced=(Check.OPERATION,)),
    MoveCause.DRILL_UNDO: Row((Check.OPERATION_AND_STOP, Check.ACCESS_AND_START)),
    MoveCause.SWITCHOVER_PLAN: Row((Check.OPERATION_AND_STOP, Check.ACCESS_AND_START)),
    MoveCause.LEAVE_PLAN: Row((Check.OPERATION_AND_STOP, Check.ACCESS_AND_START), leaves=True),
    MoveCause.NODE_LOSS_PLAN: Row((Check.ACCESS_AND_START,)),
    MoveCause.HEALTH_PROPOSAL: Row((Check.ACCESS_AND_START,)),
    MoveCause.HEALTH_MOVE: Row((Check.OPERATION_AND_STOP,)),
    MoveCause.SCHEDULED_EVENT: Row((Check.ACCESS_AND_START,), forced=()),
    MoveCause.MAINTENANCE: Row(
        (Check.OPERATION_AND_STOP, Check.START, Check.OUTAGE), forced=(Check.STOP,), tries_each_standby=True
    ),
    # Like a failover, this move ends an outage, so it does not wait for a guided operation.
    MoveCause.REACH: Row((Check.STOP, Check.START), forced=(Check.STOP,)),
    MoveCause.SWITCHBACK: Row(
        (Check.OPERATION_AND_STOP, Check.FINDINGS, Check.ACCESS),
        forced=(Check.STOP, Check.FINDINGS, Check.ACCESS),
    ),
    MoveCause.RETURN: Row((Check.READINESS, Check.OPERATION_AND_STOP, Check.ACCESS_AND_START)),
}


def checks_for(cause: MoveCause, *, force: bool = False) -> tuple[Check, ...]:
    """Return the checks that precede a move, in their order."""
    row = MOVE_CHECKS[cause]
    return row.forced if force and row.forced is not None else row.checks
