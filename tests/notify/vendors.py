"""Mocks of the receivers of Slack, Teams workflows and PagerDuty, which enforce the documented rules.

Each `receive` takes a request's body and returns the HTTP status. The mocks are stricter than the vendors:
they also reject whatever the vendor would interpret instead of displaying it.
"""

import re
from dataclasses import dataclass, field
from datetime import datetime
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

ROUTING_KEY = "0123456789abcdef" * 2
_Text = Annotated[str, Meta(min_length=1)]


class _Strict(msgspec.Struct, forbid_unknown_fields=True):
    pass


class _PlainText(_Strict):
    type: Literal["plain_text"]
    text: _Text
    emoji: Literal[False]


class _Section(_Strict):
    type: Literal["section"]
    text: _PlainText


class _SlackMessage(_Strict):
    text: Annotated[str, Meta(min_length=1, max_length=40_000)]
    blocks: Annotated[list[_Section], Meta(min_length=1, max_length=50)]
    mrkdwn: Literal[False]
    parse: Literal["none"]
    unfurl_links: Literal[False]
    unfurl_media: Literal[False]


@dataclass
class Slack:
    """An incoming webhook. `shown` has the text of each message as a reader sees it."""

    shown: list[str] = field(default_factory=list)

    def receive(self, body: bytes) -> int:
        try:
            message = msgspec.json.decode(body, type=_SlackMessage)
        except msgspec.DecodeError:
            return 400
        texts = [block.text.text for block in message.blocks]
        if any(len(text.encode("utf-16-le")) > 2 * 3_000 for text in texts):
            return 400
        if any(re.search(r"[<>]|&(?!amp;|lt;|gt;)", text) for text in (message.text, *texts)):
            return 400
        self.shown.append("".join(texts).replace("&lt;", "<").replace("&gt;", ">").replace("&amp;", "&"))
        return 200


class _TextRun(_Strict):
    type: Literal["TextRun"]
    text: _Text


class _RichTextBlock(_Strict):
    type: Literal["RichTextBlock"]
    inlines: list[_TextRun]
    spacing: Literal["none", "small", "default", "medium", "large"] = "default"


class _Card(_Strict, rename={"schema": "$schema"}):
    schema: Literal["http://adaptivecards.io/schemas/adaptive-card.json"]
    type: Literal["AdaptiveCard"]
    version: Literal["1.2", "1.3", "1.4"]  # RichTextBlock needs 1.2.
    body: Annotated[list[_RichTextBlock], Meta(min_length=1)]
    msteams: dict[Literal["width"], Literal["Full"]] = {}  # A mention would need `entities`.


class _Attachment(_Strict, rename="camel"):
    content_type: Literal["application/vnd.microsoft.card.adaptive"]
    content_url: None
    content: _Card


class _TeamsMessage(_Strict):
    type: Literal["message"]
    attachments: tuple[_Attachment]


@dataclass
class Teams:
    """A workflow, which accepts every request and only then fails to post an invalid card."""

    shown: list[str] = field(default_factory=list)

    def receive(self, body: bytes) -> int:
        try:
            (attachment,) = msgspec.json.decode(body, type=_TeamsMessage).attachments
        except msgspec.DecodeError:
            return 202
        text = "\n".join(run.text for block in attachment.content.body for run in block.inlines)
        if len(body) <= 28_000 and not re.search(r"(?i)\{\{|\$\{|@\{|</?at\b", text):
            self.shown.append(text.replace("\u200b", ""))
        return 202


class _Payload(_Strict, rename={"kind": "class"}):
    summary: Annotated[str, Meta(min_length=1, max_length=1_024)]
    source: _Text
    severity: Literal["critical", "error", "warning", "info"]
    timestamp: datetime | None = None
    component: str = ""
    group: str = ""
    kind: str = ""
    custom_details: dict[str, Any] = {}


class _Event(_Strict):
    routing_key: str
    event_action: Literal["trigger", "acknowledge", "resolve"]
    dedup_key: Annotated[str, Meta(min_length=1, max_length=255)]
    client: str = ""
    payload: _Payload | None = None


@dataclass
class PagerDuty:
    """A service with an Events API v2 integration."""

    open: dict[str, _Payload] = field(default_factory=dict)
    resolved: list[_Payload] = field(default_factory=list)
    is_throttling_resolutions: bool = False

    def receive(self, body: bytes) -> int:
        try:
            event = msgspec.json.decode(body, type=_Event)
        except msgspec.DecodeError:
            return 400
        if len(body) > 512_000 or event.routing_key != ROUTING_KEY:
            return 400
        if event.event_action == "trigger":
            if event.payload is None:
                return 400
            self.open.setdefault(event.dedup_key, event.payload)
        elif self.is_throttling_resolutions:
            return 429
        elif event.event_action == "resolve" and event.dedup_key in self.open:
            self.resolved.append(self.open.pop(event.dedup_key))
        return 202
