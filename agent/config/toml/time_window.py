"""Daily time windows, such as "22:00-06:00 Asia/Tokyo"."""

import re
from dataclasses import dataclass
from datetime import datetime, time
from zoneinfo import ZoneInfo

from agent.config.errors import BadParameter
from agent.config.toml.typed import CLOCK_PATTERN

_HOURS = re.compile(rf"{CLOCK_PATTERN}\s*-\s*{CLOCK_PATTERN}(?:\s+([A-Za-z0-9_+/-]+))?")


@dataclass(frozen=True)
class Hours:
    """A daily time window from `begin` (inclusive) to `end` (exclusive), which may span midnight."""

    begin: time
    end: time
    zone: ZoneInfo

    def include(self, now: datetime) -> bool:
        """Return whether the timezone-aware datetime `now` falls within the time window."""
        local_time = now.astimezone(self.zone).time()
        if self.begin <= self.end:
            return self.begin <= local_time < self.end
        return local_time >= self.begin or local_time < self.end


def parse_hours(text: str, key: str = "hours") -> Hours:
    """Parse a daily time window such as "22:00-06:00 Asia/Tokyo". The time zone defaults to UTC.

    Raise BadParameter for `key` if the text is invalid.
    """
    match = _HOURS.fullmatch(text.strip())
    if match is None:
        raise BadParameter(
            key,
            'expected a time window such as "22:00-06:00" or "22:00-06:00 Asia/Tokyo", but got '
            f'"{text[:60]}"',
        )
    begin, end = time(int(match[1]), int(match[2])), time(int(match[3]), int(match[4]))
    if begin == end:
        raise BadParameter(
            key,
            "the time window starts and ends at the same time, which is ambiguous. Use different times, or "
            "omit `hours` to make a rule apply all day.",
        )
    try:
        return Hours(begin, end, ZoneInfo(match[5] or "UTC"))
    except (KeyError, ValueError, OSError) as error:
        raise BadParameter(
            key,
            f"unknown time zone {match[5] or 'UTC'}. Run `timedatectl list-timezones` to list the time "
            "zones of this host.",
        ) from error
