"""Conversion between milliseconds and duration strings such as "250ms", "5min", "0.5 s" or "1m30s"."""

from __future__ import annotations

import re
from fractions import Fraction

# Ordered from the largest unit to the smallest.
_UNIT_MS = {"h": 3_600_000, "min": 60_000, "s": 1_000, "ms": 1}
_ACCEPTED_UNIT_MS = {**_UNIT_MS, "m": 60_000}
_PART = r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?(ms|min|m|s|h)"
_DURATION = re.compile(rf"{_PART}(?: ?{_PART})*")


def parse_duration(text: str) -> int:
    """Parse a duration such as "250ms" into milliseconds. Raise ValueError if the text is invalid.

    Each unit may occur only once, and larger units must come first, because "30s1m" is most likely a mistake.
    The result must be a whole number of milliseconds.
    """
    parts = re.findall(_PART, text) if _DURATION.fullmatch(text) else []
    units = [_ACCEPTED_UNIT_MS[unit] for _, unit in parts]
    exact = sum(Fraction(count) * unit for (count, _), unit in zip(parts, units, strict=True))
    if not parts or units != sorted(set(units), reverse=True) or exact.denominator != 1:
        raise ValueError(
            f"invalid duration {text!r}: expected a number with a unit, such as 250ms, 2s, 5min or 1h"
        )
    return int(exact)


def format_duration(ms: int) -> str:
    """Format a non-negative number of milliseconds in the largest unit that represents it exactly."""
    unit = next(unit for unit, unit_ms in _UNIT_MS.items() if ms % unit_ms == 0 and (ms or unit == "s"))
    return f"{ms // _UNIT_MS[unit]}{unit}"
