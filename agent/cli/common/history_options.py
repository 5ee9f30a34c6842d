"""What `kage events` and `kage timeline` share: what is asked for, and what the answer may lack."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Sequence

from agent.api.analysis.event_filter import CLOCKS_DIFFER_S, LARGEST_LIMIT, Wanted
from agent.api.reports import SourceView
from agent.cli.parser import Default
from agent.cli.ui.terminal import complain
from agent.cli.ui.times import span


def wanted(options: Namespace, count: int) -> Wanted:
    """As the options say; where they name a time and no count, all of it."""
    since, until = span(options.since, options.until)
    named = options.since is not None or options.until is not None
    return Wanted(
        since=since,
        until=until,
        severity=getattr(options, "severity", "info"),
        of=options.of,
        limit=LARGEST_LIMIT if named and isinstance(count, Default) else int(count),
        here=options.here,
    )


def tell_gaps(nodes: Sequence[SourceView]) -> None:
    """Say on stderr what the events don't show."""
    for each in nodes:
        if each.trouble:
            complain(f"{each.node}: {each.trouble}; {_known(each)}")
        if abs(ahead_ms := each.clock_ahead_ms or 0) > CLOCKS_DIFFER_S * 1_000:
            way = "ahead of" if ahead_ms > 0 else "behind"
            complain(
                f"the clock of {each.node} is {abs(ahead_ms) / 1_000:.1f} s {way} this node's: "
                "its events are shown at the times of its own clock",
                "kage doctor, on both nodes, says whether the clock is synchronised",
            )


def _known(source: SourceView) -> str:
    if source.until_time is None:
        return "none of its events is known here"
    until = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(source.until_time))
    return f"its events are known until {until}"
