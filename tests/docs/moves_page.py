"""Generator of the table of causes and checks in docs/reference/moves.md."""

import re

from agent.moves.move_checks import MOVE_CHECKS, Check, MoveCause

HEADER = "| Cause | Checks, in order | If forced |\n|---|---|---|\n"
CAUSES = {
    MoveCause.SWITCHOVER: "`kage switchover`",
    MoveCause.NAMED_SWITCHOVER: "`kage switchover` with `--node` or `--force`; `kage start` with `--node`",
    MoveCause.LEAVE: "`kage leave`",
    MoveCause.MAINTENANCE_COMMAND: "`kage maintenance on --move`",
    MoveCause.RESTART: "`kage restart` of a whole hierarchy, and `kage unprotect`",
    MoveCause.DRILL: "A `switchover` or `resource-failed` drill",
    MoveCause.LEAVE_DRILL: "A `leave` drill",
    MoveCause.NODE_LOSS_DRILL: "A `node-lost` drill",
    MoveCause.DRILL_UNDO: "A drill's move back, if its command is gone",
    MoveCause.SWITCHOVER_PLAN: "`kage plan switchover`",
    MoveCause.LEAVE_PLAN: "`kage plan leave`",
    MoveCause.NODE_LOSS_PLAN: "`kage plan node-lost`",
    MoveCause.HEALTH_PROPOSAL: "A health policy, before it acts or asks for approval",
    MoveCause.HEALTH_MOVE: "A health policy's switchover",
    MoveCause.SCHEDULED_EVENT: "A scheduled AWS event, before it starts the maintenance",
    MoveCause.MAINTENANCE: "Each move for a node's maintenance",
    MoveCause.REACH: "A handover to a node with more reach",
    MoveCause.SWITCHBACK: "A switchback",
    MoveCause.RETURN: "A [return](#return-when-clients-are-lost)",
}
# The page defines these terms.
TERMS = {
    Check.OPERATION: ("operation",),
    Check.NODE_OPERATION: ("operation",),
    Check.CATCH_UP: ("settings",),
    Check.READINESS: ("readiness",),
    Check.STOP: ("stop",),
    Check.OPERATION_AND_STOP: ("operation", "stop"),
    Check.ACCESS: ("AWS",),
    Check.START: ("start",),
    Check.ACCESS_AND_START: ("AWS", "start"),
    Check.PROBE: (),  # For a user, this is a part of the readiness check.
    Check.OUTAGE: ("outage",),
    Check.FINDINGS: ("findings",),
}


def _cell(checks: tuple[Check, ...] | None) -> str:
    if checks is None:
        return " "
    terms = dict.fromkeys(term for check in checks for term in TERMS[check])
    return f" {', '.join(terms) or 'none'} "


def with_table(page: str) -> str:
    """Return the text of moves.md with the current table."""
    rows = (
        f"| {CAUSES[cause]} |{_cell(row.checks)}|{_cell(row.forced)}|\n" for cause, row in MOVE_CHECKS.items()
    )
    table = HEADER + "".join(rows)
    text, count = re.subn(re.escape(HEADER) + r"(?:\|.*\n)*", lambda _: table, page)
    assert count == 1, "moves.md must contain the header of the table once"
    return text
