"""Tests of reading scheduled events and Spot interruptions from IMDS, in the format of the EC2 user guide."""

import json
from dataclasses import replace

import pytest

from agent.aws.errors import AwsError
from agent.aws.scheduled_events import SCHEDULED, SPOT, Announcement, read_announcements
from tests.aws_server import MetadataServer

REBOOT = {
    "NotBefore": "21 Jan 2027 09:00:43 GMT",
    "Code": "system-reboot",
    "Description": "scheduled reboot",
    "EventId": "instance-event-0d59937288b749b32",
    "NotAfter": "21 Jan 2027 09:17:23 GMT",
    "State": "active",
}


def announce(imds: MetadataServer, *scheduled: dict[str, str], spot: str = "") -> None:
    pages = {SCHEDULED: json.dumps(scheduled), **({SPOT: spot} if spot else {})}
    imds.profile = replace(imds.profile, announced=pages)


def test_reads_reboots_and_spot_interruptions_but_skips_completed_events(imds: MetadataServer) -> None:
    assert read_announcements() == ()
    announce(
        imds,
        REBOOT,
        {**REBOOT, "EventId": "instance-event-1", "State": "completed"},
        spot='{"action": "terminate", "time": "2027-01-21T09:00:00Z"}',
    )
    at = 1_800_522_000.0
    reboot, spot = read_announcements()
    assert reboot == Announcement(id=REBOOT["EventId"], code="system-reboot", begins=at + 43, ends=at + 1_043)
    assert (spot.code, spot.begins) == ("spot-terminate", at)


def test_malformed_scheduled_event_raises_error(imds: MetadataServer) -> None:
    announce(imds, {"State": "active"})
    with pytest.raises(AwsError, match="cannot parse the scheduled events"):
        read_announcements()
