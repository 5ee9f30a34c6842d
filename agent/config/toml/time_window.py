"""Hours of the day, such as "22:00-06:00 Asia/Tokyo"."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime, time
from zoneinfo import ZoneInfo

from agent.config.errors import BadParameter

_CLOCK = r"([01]?[0-9]|2[0-3]):([0-5][0-9])"
_HOURS = re.compile(rf"{_CLOCK}\s*-\s*{_CLOCK}(?:\s+([A-Za-z0-9_+/-]+))?")


@dataclass(frozen=True)
class Hours:
    """From one time of the day until another, every day."""

    begin: time
    end: time
    zone: ZoneInfo

    def include(self, now: datetime) -> bool:
        """`now` knows its own time zone."""
        at = now.astimezone(self.zone).time()
        if self.begin <= self.end:
            return self.begin <= at < self.end
        return at >= self.begin or at < self.end


def parse_hours(text: str, key: str = "hours") -> Hours:
    """Raises BadParameter, for that key."""
    found = _HOURS.fullmatch(text.strip())
    if found is None:
        raise BadParameter(key, f'write "22:00-06:00" or "22:00-06:00 Asia/Tokyo", not "{text[:60]}"')
    begin, end = time(int(found[1]), int(found[2])), time(int(found[3]), int(found[4]))
    if begin == end:
        raise BadParameter(key, "that is no time at all, or the whole day: leave hours out for the latter")
    try:
        return Hours(begin, end, ZoneInfo(found[5] or "UTC"))
    except (KeyError, ValueError, OSError) as problem:
        raise BadParameter(
            key,
            f"this machine knows no time zone {found[5] or 'UTC'}; `timedatectl list-timezones` has them",
        ) from problem
