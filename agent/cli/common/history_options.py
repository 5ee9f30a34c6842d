"""Helpers for subcommands that query the event history: the filter options and warnings about gaps."""

import time
from argparse import Namespace
from collections.abc import Sequence

from agent.api.event_filter import CLOCK_SKEW_S, MAX_LIMIT, HistoryQuery
from agent.api.reports import SourceView
from agent.cli.parser import Default
from agent.cli.ui.times import time_range
from agent.terminal.output import print_error


def filter_from_options(options: Namespace, count: int) -> HistoryQuery:
    """Build the event filter from the command-line options.

    If `--since` or `--until` is given and `count` is still the parser's default, the maximum limit is used so
    that the whole time range is shown.
    """
    since, until = time_range(options.since, options.until)
    has_range = options.since is not None or options.until is not None
    return HistoryQuery(
        since=since,
        until=until,
        severity=getattr(options, "severity", "info"),
        of=options.of,
        limit=MAX_LIMIT if has_range and isinstance(count, Default) else int(count),
        here=options.here,
    )


def warn_about_gaps(nodes: Sequence[SourceView]) -> None:
    """Warn on stderr about nodes whose events could not be fetched or whose clocks are skewed."""
    for source in nodes:
        if source.trouble:
            print_error(f"{source.node}: {source.trouble}; {_describe_coverage(source)}")
        if abs(ahead_ms := source.clock_ahead_ms or 0) > CLOCK_SKEW_S * 1_000:
            direction = "ahead of" if ahead_ms > 0 else "behind"
            print_error(
                f"the clock of {source.node} is {abs(ahead_ms) / 1_000:.1f} s {direction} this node's clock, "
                "so the timestamps of its events are offset by that amount",
                "run `kage doctor` on both nodes to check clock synchronization",
            )


def _describe_coverage(source: SourceView) -> str:
    if source.until_time is None:
        return "none of that node's events are available on this node"
    until = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(source.until_time))
    return f"that node's events are available only up to {until}"
