"""Moments as people write them: "2h" ago, "14:30", "2026-12-24", "2026-12-24 14:30"; in local time."""

from __future__ import annotations

import re
import time
from argparse import ArgumentTypeError
from typing import NamedTuple

_DAY_S = 86_400
_TIMES = ("%H:%M", "%H:%M:%S")
_DATES = ("%Y-%m-%d", *(f"%Y-%m-%d{between}{at}" for between in " T" for at in _TIMES))


class Moment(NamedTuple):
    """A moment, and whether only its time of day was said."""

    time: float  # seconds since the epoch
    of_day: bool = False


def parse_moment(text: str) -> Moment:
    """The latest such moment that has passed; raises ArgumentTypeError."""
    from agent.config.toml.durations import parse_duration  # noqa: PLC0415 (agent.config takes 0.1 s to load)

    now = time.time()
    if days := re.fullmatch(r"([0-9]{1,5})d", text):
        return Moment(now - int(days[1]) * _DAY_S)
    try:
        return Moment(now - parse_duration(text) / 1_000)
    except ValueError:
        pass
    for shape in (*_TIMES, *_DATES):
        try:
            read = time.strptime(text, shape)
        except ValueError:
            continue
        if shape in _DATES:
            return Moment(time.mktime((*read[:8], -1)))
        today = time.localtime(now)
        at = _on_day(today, read, 0)
        return Moment(at if at <= now else _on_day(today, read, -1), of_day=True)
    raise ArgumentTypeError(
        f'"{text}" is not a time such as 2h (ago), 14:30, 2026-12-24 or "2026-12-24 14:30"'
    )


def span(since: Moment | None, until: Moment | None) -> tuple[float, float | None]:
    """From when until when; a time of day at the end is the first one after the beginning."""
    if since is None or until is None:
        return since.time if since else 0.0, until.time if until else None
    end = until.time
    if until.of_day and end <= since.time:
        end = _on_day(time.localtime(end), time.localtime(end), 1)
    return since.time, end


def _on_day(day: time.struct_time, at: time.struct_time, later: int) -> float:
    """That time on that day, or so many days later; where clocks change, too."""
    return time.mktime((day.tm_year, day.tm_mon, day.tm_mday + later, *at[3:6], 0, 0, -1))
