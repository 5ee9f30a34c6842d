"""Tests of the filters and the message formats for incidents, and for a takeover from a lost node."""

import email
import email.policy
import json
from dataclasses import replace
from typing import Any

import pytest

from agent.config.schema.notify import NotifyTable, SmtpParameters
from agent.core.effects import Kind, Notice, Severity
from agent.core.enums import Reason
from agent.core.ids import HierarchyId, Instant, Tag
from agent.core.text.phrases import message
from agent.notify.filters import NoticeFilter
from agent.notify.incident import Announcement, Topic
from agent.notify.mail import _build_email
from agent.notify.message import NoticeMessage, build_message
from agent.notify.takeover import as_failover
from agent.storage.notice_log import LoggedNotice, decode_notice, encode_notice
from tests.notify.messages import ME, notice

INCIDENTS = {"notices": (Kind.INCIDENT,)}


def incident(
    service: str = "shop", topic: Topic = Topic.OUTAGE, *, resolved: bool = False, output: str = "exit 1"
) -> Notice:
    why = message("about", what="db", why=output)
    what = message("incident-down", name=service, why=why)
    return Announcement(
        service=service, topic=topic, number=7, resolved=resolved, since_ms=1, time_ms=2, why=why, what=what
    ).to_notice(Instant(5))


def stored_message(sent: Notice, language: str = "en") -> NoticeMessage:
    return build_message(
        decode_notice(encode_notice(LoggedNotice(1, 1.0, ME, sent, separates_output=True))), "prod", language
    )


@pytest.mark.parametrize(
    ("settings", "service", "topic", "expected"),
    [
        ({}, "shop", Topic.OUTAGE, False),
        ({"severity": Severity.INFO}, "shop", Topic.OUTAGE, False),
        (INCIDENTS, "shop", Topic.STANDBY, True),
        (INCIDENTS | {"severity": Severity.ALARM}, "shop", Topic.OUTAGE, True),
        (INCIDENTS | {"severity": Severity.ALARM}, "shop", Topic.STANDBY, False),
        (INCIDENTS | {"hierarchies": ("wiki",)}, "shop", Topic.OUTAGE, False),
        (INCIDENTS | {"hierarchies": ("wiki",)}, "deleted", Topic.OUTAGE, True),
    ],
)
def test_opening_and_resolution_pass_same_filters(
    settings: dict[str, Any], service: str, topic: Topic, expected: bool
) -> None:
    accepts = NoticeFilter(NotifyTable(kind="script", **settings), {Tag("db"): HierarchyId("shop")})
    assert accepts(incident(service, topic)) is accepts(incident(service, topic, resolved=True)) is expected


@pytest.mark.parametrize("state", ["open", "resolved"])
def test_json_and_body_identify_incident(state: str) -> None:
    sent = stored_message(incident(resolved=state == "resolved"))
    keys = json.loads(sent.json())
    assert (keys["incident_id"], keys["incident_state"]) == ("prod/shop/outage/7", state)
    assert sent.body.endswith(f"incident: prod/shop/outage/7 ({state})\n")


@pytest.mark.parametrize(("language", "start"), [("en", "shop is down"), ("ja", "shop が停止しました")])
def test_subjects_stay_valid_whatever_script_prints(language: str, start: str) -> None:
    sent = stored_message(incident(output="=?utf-8?q?=0ABcc:_x?=\r\n障害\0" * 200), language)
    assert sent.subject.startswith("[prod] shop is down (db: ")
    assert (len(sent.subject), sent.subject.isascii(), sent.subject.isprintable()) == (99, True, True)
    raw = _build_email(sent, SmtpParameters(host="localhost", sender="a@b", to=("c@d",))).as_bytes()
    parsed = email.message_from_bytes(raw, policy=email.policy.default)
    assert raw.isascii()
    assert parsed["Subject"].startswith(f"[prod] {start}")
    assert parsed["Subject"].isprintable()
    assert "Bcc" not in parsed


def test_only_completed_takeover_from_lost_owner_is_failover() -> None:
    taken = notice(kind=Kind.OWNERSHIP_TAKEN, severity=Severity.INFO, tag=None)
    sought = replace(notice(kind=Kind.OWNERSHIP_SOUGHT, tag=None, peer="db-02"), reason=Reason.OWNER_LOST)
    failover = as_failover(taken, ME, [sought])
    assert failover is not None
    assert stored_message(failover).text == "Failing over to db-01. Cause: db-02 stopped responding"
    assert as_failover(sought, ME, [sought]) is None
    assert as_failover(taken, ME, [taken, sought]) is None
    assert as_failover(taken, ME, [replace(sought, reason=Reason.HANDED_OVER), sought]) is None
