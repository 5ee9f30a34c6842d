"""Helpers for subcommands that query the event history: the filter options and warnings about gaps."""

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
    """Build the event filter from the command-line options.

    If `--since` or `--until` is given and `count` is still the parser's default, the maximum limit is used so
    that the whole time range is shown.
    """
    since, until = span(options.since, options.until)
    has_range = options.since is not None or options.until is not None
    return Wanted(
        since=since,
        until=until,
        severity=getattr(options, "severity", "info"),
        of=options.of,
        limit=LARGEST_LIMIT if has_range and isinstance(count, Default) else int(count),
        here=options.here,
    )


def tell_gaps(nodes: Sequence[SourceView]) -> None:
    """Warn on stderr about nodes whose events could not be fetched or whose clocks are skewed."""
    for source in nodes:
        if source.trouble:
            complain(f"{source.node}: {source.trouble}; {_known(source)}")
        if abs(ahead_ms := source.clock_ahead_ms or 0) > CLOCKS_DIFFER_S * 1_000:
            direction = "ahead of" if ahead_ms > 0 else "behind"
            complain(
                f"the clock of {source.node} is {abs(ahead_ms) / 1_000:.1f} s {direction} this node's clock, "
                "so the timestamps of its events are offset by that amount",
                "run `kage doctor` on both nodes to check clock synchronization",
            )


def _known(source: SourceView) -> str:
    if source.until_time is None:
        return "none of its events are available on this node"
    until = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(source.until_time))
    return f"its events are available only up to {until}"
