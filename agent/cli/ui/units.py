"""Formats sizes, rates and the progress of a resync."""

from __future__ import annotations

from agent.api.reports.mirrors import LegDetails
from agent.core.durations import format_seconds


def format_bytes(count: float) -> str:
    """Format a byte count in binary units with about three digits, such as "812 B" or "5.7 GiB"."""
    size, unit = float(count), "B"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if size < 1_000:
            break
        size, unit = size / 1_024, larger
    return f"{size:.0f} {unit}" if unit == "B" or size >= 100 else f"{size:.1f} {unit}"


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
        parts.append(f"{format_seconds(leg.seconds_left)} remaining")
    return ", ".join(parts)
