"""Streams status changes and new events to clients as server-sent events (`GET /v1/stream`).

There are three types of server-sent event:
- `status` carries a `StatusReport`. It is sent after every significant change, and periodically to refresh
  metrics.
- `event` carries an `EventView` and its ID, so that a client that reconnects with `Last-Event-ID` misses no
  event.
- `beat` is a keepalive that is sent every second.

Invariants:
- Nothing is queued for a client. Each client receives whatever is new when it is ready to read.
- A client that reads nothing for `SEND_TIMEOUT_S` is disconnected.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator

import msgspec
from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.types import Message, Send

from agent.api.analysis.verdict import judged
from agent.api.reports import StatusReport
from agent.api.transport.responses import LARGEST_ID, HttpError
from agent.api.views.facade import Facade

LOOK_EVERY_S = 0.25
BEAT_EVERY_S = 1.0
FIGURES_EVERY_S = 5.0  # Interval for resending the status to refresh metrics such as round-trip times.
STALLED_S = 10.0
EVENTS_AT_ONCE = 100

_log = logging.getLogger(__name__)


def stream(reports: Facade, request: Request, ending: asyncio.Event) -> StreamingResponse:
    """Return the server-sent event stream for one client.

    The stream runs until the client disconnects or `stopping` is set.
    """
    return _Stream(_told(reports, _last_id(request), ending), headers={"Cache-Control": "no-store"})


class _Stream(StreamingResponse):
    media_type = "text/event-stream"

    async def stream_response(self, send: Send) -> None:
        """Send the stream, and disconnect a client that accepts no data for `SEND_TIMEOUT_S`."""

        async def send_in_time(message: Message) -> None:
            async with asyncio.timeout(STALLED_S):
                await send(message)

        try:
            await super().stream_response(send_in_time)
        except TimeoutError:
            _log.warning("disconnected a client of /v1/stream that read no data for %g s", STALLED_S)


async def _told(reports: Facade, after: int | None, ending: asyncio.Event) -> AsyncIterator[bytes]:
    """Poll the agent and yield the encoded server-sent events for one client until `stopping` is set.

    `after` is the ID of the last event that the client has received, or None to send only future events.
    """
    clock = asyncio.get_running_loop().time
    last_changes = last_summary = object()
    beat_at = refresh_at = clock()
    if after is None:
        after = max((newest.id for newest in await reports.events(1, 0)), default=0)
    while not ending.is_set():
        now = clock()
        if (changes := reports.changes()) != last_changes or now >= refresh_at:
            last_changes, status = changes, judged(reports.status())
            if (summary := _essence(status)) != last_summary or now >= refresh_at:
                last_summary, refresh_at = summary, now + FIGURES_EVERY_S
                yield message("status", status)
        for event in await reports.events(EVENTS_AT_ONCE, after):
            if event.id > after:
                after = event.id
                yield message("event", event, event.id)
        if now >= beat_at:
            beat_at = now + BEAT_EVERY_S
            yield message("beat", {"time": time.time()})
        try:
            async with asyncio.timeout(LOOK_EVERY_S):
                await ending.wait()
        except TimeoutError:
            pass


def message(kind: str, report: object, id_: int | None = None) -> bytes:
    """Encode one server-sent event. One `data` line is enough, because compact JSON contains no newlines."""
    head = f"event: {kind}\n" + (f"id: {id_}\n" if id_ is not None else "")
    return head.encode() + b"data: " + msgspec.json.encode(report) + b"\n\n"


def _essence(status: StatusReport) -> object:
    """Return the parts of a status report whose changes are sent immediately.

    Values that change constantly, such as round-trip times and counters, are excluded.
    """
    nodes = [
        (node.name, node.standing, node.comm, [path.state for path in node.paths], node.config_digest)
        for node in status.nodes
    ]
    hierarchies = [
        (view.name, view.owner, view.term, view.in_sync, view.resources, view.verdict)
        for view in status.hierarchies
    ]
    return nodes, hierarchies, status.warnings, status.config_refused, status.keys_refused


def _last_id(request: Request) -> int | None:
    """Return the event ID in the request's `Last-Event-ID` header, or None if the header is absent.

    Raise `HttpError` if the value is not a valid event ID.
    """
    text = request.headers.get("last-event-id", "")
    if not text:
        return None
    if text.isascii() and text.isdigit() and len(text) <= len(str(LARGEST_ID)) and int(text) <= LARGEST_ID:
        return int(text)
    raise HttpError(400, f'invalid Last-Event-ID header: "{text[:40]}" is not an event ID')
