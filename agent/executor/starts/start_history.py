"""Finds how long a resource has recently needed to start, on any node.

The event log is the source, because it is persistent, and every node has a replica of its peers' logs.
A lost log only means that the default start timeouts apply.
"""

from collections.abc import Iterable, Sequence

from agent.core.enums import Action, Outcome
from agent.core.ids import Tag
from agent.storage.notice_log import LoggedNotice

# Several starts count, because the restore of an application that is already running takes no time.
RECENT_STARTS = 5


def longest_recent_start_ms(logs: Iterable[Sequence[LoggedNotice]], tag: Tag) -> int:
    """Return the longest of a resource's latest successful starts in each node's log, or 0 if it has none."""
    longest_ms = 0
    for log in logs:
        durations_ms = [
            notice.took_ms or 0
            for logged in log
            if (notice := logged.notice).tag == tag
            and notice.action in (Action.RESTORE, Action.RECOVER)
            and notice.outcome is Outcome.OK
        ]
        longest_ms = max([longest_ms, *durations_ms[-RECENT_STARTS:]])
    return longest_ms
