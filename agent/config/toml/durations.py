"""Durations as people write them: "250ms", "2s", "5min", "0.5 s", "1m30s"; kept as whole milliseconds."""

from __future__ import annotations

import re
from fractions import Fraction

_UNIT_MS = {"h": 3_600_000, "min": 60_000, "s": 1_000, "ms": 1}  # largest first
_MEANT = {**_UNIT_MS, "m": 60_000}
_PART = r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?(ms|min|m|s|h)"
_DURATION = re.compile(rf"{_PART}(?: ?{_PART})*")


def parse_duration(text: str) -> int:
    """Milliseconds of a duration such as "250ms"; raises ValueError for anything else.

    Each unit is there once, the largest first: "30s1m" is nobody's intention.
    """
    parts = re.findall(_PART, text) if _DURATION.fullmatch(text) else []
    units = [_MEANT[unit] for _, unit in parts]
    exact = sum(Fraction(count) * unit for (count, _), unit in zip(parts, units, strict=True))
    if not parts or units != sorted(set(units), reverse=True) or exact.denominator != 1:
        raise ValueError(f"not a duration: {text!r}")
    return int(exact)


def format_duration(ms: int) -> str:
    """The shortest way to write `ms` (0 or more) so that `parse_duration` gives it back."""
    unit = next(unit for unit, unit_ms in _UNIT_MS.items() if ms % unit_ms == 0 and (ms or unit == "s"))
    return f"{ms // _UNIT_MS[unit]}{unit}"
