"""Parses the time arguments of `--since` and `--until`, in local time.

The accepted forms are "2h" (that long ago), "14:30", "2026-12-24" and "2026-12-24 14:30".
"""

import time
from argparse import ArgumentTypeError
from typing import NamedTuple

lazy from agent.config.toml.spelling import fold
lazy from agent.config.toml.typed import parse_duration_ms

_TIME_FORMATS = ("%H:%M", "%H:%M:%S")
_DATE_FORMATS = (
    "%Y-%m-%d",
    *(f"%Y-%m-%d{separator}{time_format}" for separator in " T" for time_format in _TIME_FORMATS),
)


class Moment(NamedTuple):
    """A point in time parsed from the command line. `time_only` is true if the argument had no date."""

    time: float  # Seconds since the epoch.
    time_only: bool = False


def parse_moment(text: str) -> Moment:
    """Parse a time argument such as "2h", "14:30" or "2026-12-24". Raises ArgumentTypeError.

    A time of day without a date means its most recent occurrence.
    """
    now = time.time()
    try:
        return Moment(now - parse_duration_ms(text) / 1_000)
    except ValueError:
        pass
    for time_format in (*_TIME_FORMATS, *_DATE_FORMATS):
        try:
            parsed = time.strptime(fold(text), time_format)
        except ValueError:
            continue
        if time_format in _DATE_FORMATS:
            return Moment(time.mktime((*parsed[:8], -1)))
        today = time.localtime(now)
        timestamp = _on_day(today, parsed, 0)
        return Moment(timestamp if timestamp <= now else _on_day(today, parsed, -1), time_only=True)
    raise ArgumentTypeError(
        f'invalid time "{text}": expected a value such as 2h (ago), 14:30, 2026-12-24 or "2026-12-24 14:30"'
    )


def time_range(since: Moment | None, until: Moment | None) -> tuple[float, float | None]:
    """Convert `--since` and `--until` to a (start, end) pair of Unix times; 0 and None mean unbounded.

    If `until` is only a time of day and is not after `since`, it is moved to the next day.
    """
    if since is None or until is None:
        return since.time if since else 0.0, until.time if until else None
    end = until.time
    if until.time_only and end <= since.time:
        end = _on_day(time.localtime(end), time.localtime(end), 1)
    return since.time, end


def _on_day(day: time.struct_time, time_of_day: time.struct_time, offset_days: int) -> float:
    """Return the Unix time of `time_of_day` on `day` plus `offset_days`, allowing for DST changes."""
    return time.mktime((day.tm_year, day.tm_mon, day.tm_mday + offset_days, *time_of_day[3:6], 0, 0, -1))
