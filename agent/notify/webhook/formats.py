"""Request bodies for Slack's incoming webhooks, Teams workflows and PagerDuty's Events API v2.

Invariants:
- No text of a message is interpreted by the receiver as a mention, a link, markup or a template.
- Every body is within the receiver's size limits, because a rejected message would block the later ones.
- Only an open incident leaves an alert open in PagerDuty.
"""

import html
import re
from collections.abc import Iterator

import msgspec

from agent.notify.message import NoticeMessage

MAX_SLACK_TEXT_LENGTH = 3_000  # the limit of one text object, after escaping
MAX_PAGERDUTY_SUMMARY_BYTES = 1_024
_PAGERDUTY_SEVERITIES = {"alarm": "critical", "warning": "warning", "info": "info"}
# Adaptive Cards have no escape for `{{DATE()}}`, `${binding}`, a flow's `@{expression}` or `<at>`. This
# pattern finds the position after the first character of each, where a zero-width space disables it.
_CARD_SYNTAX = re.compile(r"(?<=[{$@])(?=\{)|(?<=<)(?=/?at\b)", re.IGNORECASE)


def encode_slack(message: NoticeMessage) -> bytes:
    """Return a Slack message of plain-text blocks. Its `text` is the preview in a push notification."""
    sections = [
        {"type": "section", "text": {"type": "plain_text", "text": part, "emoji": False}}
        for paragraph in message.body.split("\n\n")
        for part in _escape_for_slack(paragraph.strip())
    ]
    return msgspec.json.encode(
        {
            "text": next(_escape_for_slack(_summarize(message))),
            "blocks": sections,
            "mrkdwn": False,
            "parse": "none",
            "unfurl_links": False,
            "unfurl_media": False,
        }
    )


def _escape_for_slack(text: str) -> Iterator[str]:
    """Escape Slack's three control characters, and yield the result in parts that fit a text object."""
    part, length = "", 0
    for character in text:
        escaped = html.escape(character, quote=False)
        # Slack does not document its unit of length, so count the UTF-16 code units, of which there are more.
        size = len(escaped.encode("utf-16-le")) // 2
        if length + size > MAX_SLACK_TEXT_LENGTH:
            yield part
            part, length = "", 0
        part += escaped
        length += size
    if part:
        yield part


def encode_teams(message: NoticeMessage) -> bytes:
    """Return a Teams message with one Adaptive Card. A TextRun, unlike a TextBlock, has no Markdown."""
    blocks = [
        {
            "type": "RichTextBlock",
            "spacing": "none" if index else "medium",
            "inlines": [{"type": "TextRun", "text": _CARD_SYNTAX.sub("\u200b", line)}],
        }
        for paragraph in message.body.split("\n\n")
        for index, line in enumerate(filter(None, paragraph.split("\n")))
    ]
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": blocks,
        "msteams": {"width": "Full"},
    }
    attachment = {
        "contentType": "application/vnd.microsoft.card.adaptive",
        "contentUrl": None,
        "content": card,
    }
    return msgspec.json.encode({"type": "message", "attachments": [attachment]})


def encode_pagerduty(message: NoticeMessage, routing_key: str) -> list[bytes]:
    """Return the events for a message, in the order in which they must be sent.

    An incident's ID is the same on all nodes, so any node can resolve its alert. Any other message triggers
    an alert and resolves it. Its key is constant, so a repetition resolves what a failure has left open.
    """
    keys = {
        "routing_key": routing_key,
        "dedup_key": message.incident_id or f"{message.cluster}/{message.node}/{message.kind}",
    }
    payload = {
        "summary": _summarize(message).encode()[:MAX_PAGERDUTY_SUMMARY_BYTES].decode(errors="ignore"),
        "source": message.node,
        "severity": _PAGERDUTY_SEVERITIES[message.severity],
        "timestamp": message.time,
        "group": message.cluster,
        "class": message.kind,
        **({"component": message.hierarchy} if message.hierarchy else {}),
        "custom_details": {"text": message.text, "did": message.did, "left": message.left},
    }
    events = list[dict[str, object]]()
    if message.incident_state != "resolved":
        events.append({**keys, "event_action": "trigger", "client": "Kagemusha", "payload": payload})
    if message.incident_state != "open":
        events.append({**keys, "event_action": "resolve"})
    return [msgspec.json.encode(event) for event in events]


def _summarize(message: NoticeMessage) -> str:
    return f"[{message.cluster}] {message.text}"
