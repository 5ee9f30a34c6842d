"""Presents a takeover from a lost node as a failover.

The owner logs `failover-begun` when it gives a hierarchy up. A dead owner cannot, so the log of its successor
has only the informational events `ownership-sought` and `ownership-taken`.
"""

from collections.abc import Iterable
from dataclasses import replace

from agent.core.effects import Kind, Notice, Severity
from agent.core.enums import Reason
from agent.core.text.phrases import message


def as_failover(notice: Notice, node: str, earlier: Iterable[Notice]) -> Notice | None:
    """Return a `failover-begun` notice if `notice` completes a takeover by `node` from a lost owner.

    `earlier` yields the preceding notices of `node`, newest first.
    """
    if notice.kind is not Kind.OWNERSHIP_TAKEN:
        return None
    kinds = (Kind.OWNERSHIP_SOUGHT, Kind.OWNERSHIP_TAKEN)
    sought = next((old for old in earlier if old.kind in kinds and old.hierarchy == notice.hierarchy), None)
    if sought is None or sought.reason is not Reason.OWNER_LOST or sought.peer is None:
        return None
    phrase = message("failing-over", to=node, why=message("incident-node-lost", node=sought.peer))
    return replace(sought, kind=Kind.FAILOVER_BEGUN, severity=Severity.ALARM, text="", phrase=phrase)
