"""Generator of docs/reference/readiness-checks.md: the effect of each finding of `kage ready`."""

from agent.api.reports.readiness_checks import CHECKS, Alarm, CheckId, Move, Row

INTRODUCTION = """# Findings of the readiness check

This page is generated from the code by `make reference`. A test checks that it is up to date.

`kage ready` prints the ID of a [check](readiness.md) after each problem. Its JSON and `GET /v1/ready` have
the ID in the field `check` of `shortfalls`, `obstacles` and `notes`.
**No finding prevents a failover.**

| Column | Meaning |
|---|---|
| Rank | The standby comes [later in the order](moves.md#where-a-hierarchy-moves) of a move or a takeover. |
| Planned move | *If named*: a switchover goes to the standby only with `--node`. \
*No switchback*: in addition, a switchback waits. \
*Refused*: the [checks of a move](moves.md#checks) fail. |
| Return | The service does not [return](moves.md#return-when-clients-are-lost) to this node \
after a move has lost the clients. |
| Health | *Degraded*: by `standby-not-ready`. *Own alarm*: the cause is reported without the check. |
| Exit | The exit code of `kage ready`. A finding with 0 is a note. |

| ID | Finding | Rank | Planned move | Return | Health | Exit |
|---|---|---|---|---|---|---|
"""
MOVES = {
    Move.NONE: "",
    Move.NOT_CHOSEN: "If named",
    Move.NO_SWITCHBACK: "No switchback",
    Move.REFUSED: "Refused",
}
ALARMS = {Alarm.NONE: "", Alarm.NOT_READY: "Degraded", Alarm.SEPARATE: "Own alarm"}


def describe(check: CheckId, row: Row) -> str:
    effect = row.effect
    cells = (
        f"`{check}`",
        row.finding,
        "Later" if effect.lowers_rank else "",
        MOVES[effect.move] + ("; chosen if no standby is ready" if effect.is_last_choice else ""),
        "Prevented" if effect.prevents_return else "",
        ALARMS[effect.alarm],
        str(int(effect.is_problem)),
    )
    return f"| {' | '.join(cell or '-' for cell in cells)} |\n"


def page() -> str:
    """Return the page as Markdown."""
    return INTRODUCTION + "".join(describe(check, row) for check, row in CHECKS.items())
