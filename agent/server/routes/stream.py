"""Streams status changes and new events to clients as server-sent events (`GET /v1/stream`).

There are three types of server-sent event:
- `status` carries a `StatusReport` with the health state. It is sent after every significant change, and
  periodically to refresh metrics.
- `event` carries an `EventView` and its ID, so that a client that reconnects with `Last-Event-ID` misses no
  event.
- `beat` is a keepalive that is sent every second.

Invariants:
- Nothing is queued for a client. Each client receives whatever is new when it is ready to read.
- A client that reads nothing for `SEND_TIMEOUT_S` is disconnected.
- A slow source of evidence for the health state delays a keepalive by at most `EVIDENCE_WAIT_S`.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator

import msgspec
from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.types import Message, Send

from agent.api.reports import StatusReport
from agent.api.reports.evidence import Evidence
from agent.api.transport.responses import MAX_EVENT_ID, HttpError
from agent.health.health import with_health
from agent.server.backend.backend import Backend
from agent.server.views.output import reveal_evidence

POLL_INTERVAL_S = 0.25
BEAT_INTERVAL_S = 1.0
REFRESH_INTERVAL_S = 5.0  # Interval for resending the status to refresh metrics such as round-trip times.
EVIDENCE_INTERVAL_S = 2.0  # Backends and pools change without a change of the status.
EVIDENCE_WAIT_S = 0.25
SEND_TIMEOUT_S = 10.0
EVENT_BATCH_SIZE = 100

_log = logging.getLogger(__name__)


def stream(backend: Backend, request: Request, stopping: asyncio.Event) -> StreamingResponse:
    """Return the server-sent event stream for one client.

    The stream runs until the client disconnects or `stopping` is set.
    """
    return _Stream(
        _generate_events(backend, _last_event_id(request), stopping), headers={"Cache-Control": "no-store"}
    )


class _Stream(StreamingResponse):
    media_type = "text/event-stream"

    async def stream_response(self, send: Send) -> None:
        """Send the stream, and disconnect a client that accepts no data for `SEND_TIMEOUT_S`."""

        async def send_with_timeout(message: Message) -> None:
            async with asyncio.timeout(SEND_TIMEOUT_S):
                await send(message)

        try:
            await super().stream_response(send_with_timeout)
        except TimeoutError:
            _log.warning("disconnected a client of /v1/stream that read no data for %g s", SEND_TIMEOUT_S)


async def _generate_events(
    backend: Backend, after: int | None, stopping: asyncio.Event
) -> AsyncIterator[bytes]:
    """Poll the agent and yield the encoded server-sent events for one client until `stopping` is set.

    `after` is the ID of the last event that the client has received, or None to send only future events.
    """
    reports, clock = backend.reports, asyncio.get_running_loop().time
    status = reports.status(with_output=True)
    last_changes, last_summary = reports.changes(), object()
    evidence: Evidence | None = None
    beat_at = refresh_at = clock()
    if after is None:
        after = max((newest.id for newest in await reports.events(1, 0)), default=0)
    while not stopping.is_set():
        now = clock()
        changes = reports.changes()
        outdated = changes != last_changes or (evidence is not None and now >= refresh_at)
        if outdated:
            last_changes, status = changes, reports.status(with_output=True)
        previous = evidence
        evidence = await backend.evidence.get(status, max_age_s=EVIDENCE_INTERVAL_S, wait_s=EVIDENCE_WAIT_S)
        if outdated or evidence is not previous:
            report = with_health(status, reveal_evidence(evidence))
            if (summary := _significant_fields(report)) != last_summary or now >= refresh_at:
                last_summary, refresh_at = summary, now + REFRESH_INTERVAL_S
                yield encode_sse("status", report)
        for event in await reports.events(EVENT_BATCH_SIZE, after, with_output=True):
            if event.id > after:
                after = event.id
                yield encode_sse("event", event, event.id)
        if now >= beat_at:
            beat_at = now + BEAT_INTERVAL_S
            yield encode_sse("beat", {"time": time.time()})
        try:
            async with asyncio.timeout(POLL_INTERVAL_S):
                await stopping.wait()
        except TimeoutError:
            pass


def encode_sse(kind: str, report: object, id_: int | None = None) -> bytes:
    """Encode one server-sent event. One `data` line is enough, because compact JSON contains no newlines."""
    head = f"event: {kind}\n" + (f"id: {id_}\n" if id_ is not None else "")
    return head.encode() + b"data: " + msgspec.json.encode(report) + b"\n\n"


def _significant_fields(status: StatusReport) -> object:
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
    files = status.config_text_digest, status.config_refused, status.keys_refused
    return nodes, hierarchies, status.warnings, files, status.health


def _last_event_id(request: Request) -> int | None:
    """Return the event ID in the request's `Last-Event-ID` header, or None if the header is absent.

    Raise `HttpError` if the value is not a valid event ID.
    """
    text = request.headers.get("last-event-id", "")
    if not text:
        return None
    if (
        text.isascii()
        and text.isdigit()
        and len(text) <= len(str(MAX_EVENT_ID))
        and int(text) <= MAX_EVENT_ID
    ):
        return int(text)
    raise HttpError(400, f'invalid Last-Event-ID header: "{text[:40]}" is not an event ID')
