"""Factories for the notices and notification messages that the tests send."""

from agent.core.effects import Kind, Notice, Severity
from agent.core.ids import HierarchyId, Instant, NodeId, Tag
from agent.notify.message import NoticeMessage, build_message
from agent.storage.notice_log import LoggedNotice

ME = NodeId("db-01")


def notice(
    text: str = "it broke",
    *,
    kind: Kind = Kind.RESOURCE_FAILED,
    severity: Severity = Severity.ALARM,
    hierarchy: str | None = "garoon",
    tag: str | None = "ip-vip",
    peer: str | None = None,
) -> Notice:
    return Notice(
        at=Instant(5),
        kind=kind,
        severity=severity,
        text=text,
        hierarchy=HierarchyId(hierarchy) if hierarchy else None,
        tag=Tag(tag) if tag else None,
        peer=NodeId(peer) if peer else None,
    )


def make_message(text: str = "it broke", number: int = 7) -> NoticeMessage:
    return build_message(
        LoggedNotice(number, 1_795_000_000.25, ME, notice(text), separates_output=True), "shop"
    )
