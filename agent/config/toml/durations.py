"""Conversion between milliseconds and duration strings such as "250ms", "5min", "0.5 s", "1m30s" or "7d"."""

import re
from typing import Final

DAY_MS = 86_400_000

# The units in which durations are written, ordered from the largest to the smallest.
_UNIT_MS = {"h": 3_600_000, "min": 60_000, "s": 1_000, "ms": 1}
_ACCEPTED_UNIT_MS = {**_UNIT_MS, "m": 60_000, "d": DAY_MS}
_DECIMALS: Final = 9
_PART = rf"([0-9]{{1,9}}(?:\.[0-9]{{1,{_DECIMALS}}})?) ?(ms|min|m|s|h|d)"
_DURATION = re.compile(rf"{_PART}(?: ?{_PART})*")
_MAX_COUNT = 999_999_999  # The largest number before a unit.
_NORMALIZED = re.compile(r"[0-9]{1,9}(ms|s|min|h)")
_EXAMPLES_MS = (2_000, 300_000, 3_600_000, DAY_MS, 250)  # In the order of preference.


def parse_duration(text: str) -> int:
    """Parse a duration such as "250ms" into milliseconds. Raise ValueError if the text is invalid.

    Each unit may occur only once, and larger units must come first, because "30s1m" is most likely a mistake.
    The result must be a whole number of milliseconds.
    """
    parts = re.findall(_PART, text) if _DURATION.fullmatch(text) else []
    units = [_ACCEPTED_UNIT_MS[unit] for _, unit in parts]
    scaled = sum(_scale(count) * unit for (count, _), unit in zip(parts, units, strict=True))
    ms, remainder = divmod(scaled, 10**_DECIMALS)
    if not parts or units != sorted(set(units), reverse=True) or remainder:
        raise ValueError(
            f"invalid duration {text!r}: expected a number with a unit, such as 250ms, 2s, 5min or 1h"
        )
    return ms


def _scale(count: str) -> int:
    """Convert a decimal number to a fixed-point integer, which avoids the rounding of a float."""
    whole, _, decimals = count.partition(".")
    return int(whole + decimals.ljust(_DECIMALS, "0"))


def format_duration(ms: int) -> str:
    """Format a non-negative number of milliseconds exactly, in the largest unit up to hours."""
    unit = next(unit for unit, unit_ms in _UNIT_MS.items() if ms % unit_ms == 0 and (ms or unit == "s"))
    if unit == "ms" and ms > _MAX_COUNT:
        return f"{ms // 1_000}s{ms % 1_000}ms"
    return f"{ms // _UNIT_MS[unit]}{unit}"


def describe_duration(ms: int) -> str:
    """Format a duration for a message, with several whole days as days. Never write the result to a file."""
    return f"{ms // DAY_MS}d" if ms > DAY_MS and ms % DAY_MS == 0 else format_duration(ms)


def normalize_duration(text: str) -> str:
    """Return a duration as one number with one unit up to hours. Raise ValueError if the text is invalid."""
    return text if _NORMALIZED.fullmatch(text) else format_duration(parse_duration(text))


def find_examples(minimum: int = 0, maximum: int | None = None) -> list[str]:
    """Return one or two examples of a duration within the given bounds."""
    fitting = [ms for ms in _EXAMPLES_MS if minimum <= ms and (maximum is None or ms <= maximum)]
    return [format_duration(ms) for ms in sorted(fitting[:2]) or [minimum]]
