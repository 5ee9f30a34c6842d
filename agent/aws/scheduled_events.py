"""Reads the events that AWS has scheduled for this instance, such as a reboot, retirement or Spot
interruption.

Source: the EC2 user guide, "Scheduled events for your instances" and "Spot Instance interruption notices".
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from email.utils import parsedate_to_datetime

from agent.aws.errors import AwsError, AwsFault
from agent.aws.metadata import OPERATION, read_metadata

SCHEDULED, SPOT = "events/maintenance/scheduled", "spot/instance-action"


@dataclass(frozen=True, kw_only=True)
class Announcement:
    """A scheduled maintenance event or Spot interruption of this instance. Times are in seconds since the
    epoch.
    """

    id: str
    code: str  # "system-reboot", "instance-retirement", "spot-terminate", …
    begins: float  # the earliest start time (NotBefore)
    ends: float  # the end of the event's window (NotAfter), or `begins` if AWS gives none


def read_announcements(timeout_s: float = 1.0) -> tuple[Announcement, ...]:
    """Read this instance's scheduled events and Spot interruption notice from IMDSv2, or raise AwsError.

    The function makes three requests and blocks for up to `timeout_s` on each.
    """
    metadata = read_metadata((SCHEDULED, SPOT), timeout_s)
    try:
        return tuple(_parse_announcements(metadata))
    except (ValueError, TypeError, KeyError) as error:
        text = f"cannot parse the scheduled events of this instance: {error!r}"
        raise AwsError(AwsFault.SERVER, OPERATION, "Unreadable", text=text) from error


def _parse_announcements(metadata: Mapping[str, str]) -> Iterator[Announcement]:
    for event in json.loads(metadata.get(SCHEDULED, "[]")):
        if event["State"] == "active":
            begins = parsedate_to_datetime(event["NotBefore"]).timestamp()
            ends = parsedate_to_datetime(event["NotAfter"]).timestamp() if event.get("NotAfter") else begins
            yield Announcement(id=event["EventId"], code=event["Code"], begins=begins, ends=ends)
    if SPOT in metadata:
        spot = json.loads(metadata[SPOT])
        at = datetime.fromisoformat(spot["time"]).timestamp()
        yield Announcement(id=f"spot {spot['time']}", code=f"spot-{spot['action']}", begins=at, ends=at)
