"""What AWS announces of this instance: its reboot, its retirement, the end of a Spot instance.

Source: the EC2 user guide, "Scheduled events for your instances" and "Spot Instance interruption notices".
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from email.utils import parsedate_to_datetime

from agent.aws.errors import AwsError, AwsFault
from agent.aws.metadata import OPERATION, read_pages

SCHEDULED, SPOT = "events/maintenance/scheduled", "spot/instance-action"


@dataclass(frozen=True, kw_only=True)
class Announcement:
    """One event to come; times in seconds since the epoch."""

    id: str
    code: str  # "system-reboot", "instance-retirement", "spot-terminate", …
    begins: float
    ends: float  # the latest that it begins, or the same as `begins` where AWS says no more


def read_announcements(timeout_s: float = 1.0) -> tuple[Announcement, ...]:
    """Ask IMDSv2; blocks for up to `timeout_s` at each of three requests. Raises AwsError."""
    pages = read_pages((SCHEDULED, SPOT), timeout_s)
    try:
        return tuple(_announced(pages))
    except (ValueError, TypeError, KeyError) as error:
        text = f"what is announced of this instance can't be read: {error!r}"
        raise AwsError(AwsFault.SERVER, OPERATION, "Unreadable", text=text) from error


def _announced(pages: Mapping[str, str]) -> Iterator[Announcement]:
    for each in json.loads(pages.get(SCHEDULED, "[]")):
        if each["State"] == "active":
            begins = parsedate_to_datetime(each["NotBefore"]).timestamp()
            ends = parsedate_to_datetime(each["NotAfter"]).timestamp() if each.get("NotAfter") else begins
            yield Announcement(id=each["EventId"], code=each["Code"], begins=begins, ends=ends)
    if SPOT in pages:
        spot = json.loads(pages[SPOT])
        at = datetime.fromisoformat(spot["time"]).timestamp()
        yield Announcement(id=f"spot {spot['time']}", code=f"spot-{spot['action']}", begins=at, ends=at)
