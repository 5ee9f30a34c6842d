"""Formats durations for messages. `agent.config.toml.durations` has their exact spelling in TOML."""

from typing import Final

_UNITS_S: Final = (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1))


def format_seconds(seconds: float) -> str:
    """Format an estimate or an age in a single unit, such as "0.8 s", "62 s", "8 min" or "3 h"."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7_200 else f"{seconds / 3_600:.0f} h"


def format_length(length_s: float, decimals: int = 1) -> str:
    """Format a period in its two largest units, such as "4 min 10 s", or below a minute as "2.3 s"."""
    if length_s < 60:
        return f"{length_s:.{decimals}f} s"
    remaining_s = round(length_s)
    parts = list[str]()
    for unit, unit_s in _UNITS_S:
        count, remaining_s = divmod(remaining_s, unit_s)
        if count or parts:
            parts.append(f"{count} {unit}" if count else "")
    return " ".join(filter(None, parts[:2]))


def format_measured_ms(ms: int) -> str:
    """Format a measurement as seconds with one decimal, such as "1.5 s", so that it compares with others."""
    return f"{ms / 1_000:.1f} s"


def format_wait_ms(ms: int) -> str:
    """Format a wait as "12 s" or "2 h 30 min". Durations of a minute or more are rounded to minutes."""
    if ms < 60_000:
        return f"{max(1, round(ms / 1_000))} s"
    hours, minutes = divmod(round(ms / 60_000), 60)
    return " ".join([*([f"{hours} h"] if hours else []), *([f"{minutes} min"] if minutes else [])])
