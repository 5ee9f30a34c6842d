"""Formats sizes, rates, estimates and the progress of a resync."""

from agent.api.reports.mirrors import LegDetails
from agent.core.text.durations import format_seconds
from agent.system.sizes import format_bytes

MIN_ESTIMATE_S = 0.1  # A shorter duration would be rounded to "0.0 s".


def format_estimate(seconds: float) -> str:
    """Format the expected duration of something that takes time, so never as zero."""
    return format_seconds(max(seconds, MIN_ESTIMATE_S))


def format_resync_progress(leg: LegDetails) -> str:
    """Describe the progress of a mirror target's resync, or return "" if no resync is running.

    Example: "43 % copied, 57.3 GiB left at 118 MiB/s, 8 min remaining".
    """
    if leg.state != "copying":
        return ""
    parts = [f"{leg.percent:.0f} % copied" if leg.percent is not None else "resync in progress"]
    if leg.bytes_left is not None:
        rate = f" at {format_bytes(leg.rate_bytes_per_s)}/s" if leg.rate_bytes_per_s is not None else ""
        parts.append(f"{format_bytes(leg.bytes_left)} left{rate}")
    if leg.seconds_left is not None:
        parts.append(f"{format_estimate(leg.seconds_left)} remaining")
    return ", ".join(parts)
