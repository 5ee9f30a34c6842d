"""`GET /v1/stream`: what changes, as server-sent events.

`status`: a StatusReport, at once when something in it has changed, and now and then for its figures. `event`:
an EventView under its id, so that who comes back with `Last-Event-ID` misses none. `beat`: each second.

Keeps: nothing is queued for a reader. Each is sent what is new by the time that it takes it, and one that
takes nothing for `STALLED_S` is cut off.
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
FIGURES_EVERY_S = 5.0  # round-trip times and the like
STALLED_S = 10.0
EVENTS_AT_ONCE = 100

_log = logging.getLogger(__name__)


def stream(reports: Facade, request: Request, ending: asyncio.Event) -> StreamingResponse:
    """The answer to one reader, until it goes away or `ending` is set."""
    return _Stream(_told(reports, _last_id(request), ending), headers={"Cache-Control": "no-store"})


class _Stream(StreamingResponse):
    media_type = "text/event-stream"

    async def stream_response(self, send: Send) -> None:
        """As any stream, but each piece must be taken in time."""

        async def send_in_time(message: Message) -> None:
            async with asyncio.timeout(STALLED_S):
                await send(message)

        try:
            await super().stream_response(send_in_time)
        except TimeoutError:
            _log.warning("a reader of /v1/stream took nothing for %g s and was cut off", STALLED_S)


async def _told(reports: Facade, after: int | None, ending: asyncio.Event) -> AsyncIterator[bytes]:
    """Everything that one reader gets."""
    clock = asyncio.get_running_loop().time
    seen = known = object()
    beat_at = figures_at = clock()
    if after is None:
        after = max((each.id for each in await reports.events(1, 0)), default=0)
    while not ending.is_set():
        now = clock()
        if (changes := reports.changes()) != seen or now >= figures_at:
            seen, status = changes, judged(reports.status())
            if (essence := _essence(status)) != known or now >= figures_at:
                known, figures_at = essence, now + FIGURES_EVERY_S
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
    """One server-sent event; JSON has no line ends of its own."""
    head = f"event: {kind}\n" + (f"id: {id_}\n" if id_ is not None else "")
    return head.encode() + b"data: " + msgspec.json.encode(report) + b"\n\n"


def _essence(status: StatusReport) -> object:
    """What people want to hear of at once: all but figures that never stand still."""
    nodes = [
        (node.name, node.standing, node.comm, [path.state for path in node.paths], node.config_digest)
        for node in status.nodes
    ]
    hierarchies = [
        (each.name, each.owner, each.term, each.in_sync, each.resources, each.verdict)
        for each in status.hierarchies
    ]
    return nodes, hierarchies, status.warnings, status.config_refused, status.keys_refused


def _last_id(request: Request) -> int | None:
    """The newest event that the reader has; None: it wants only what happens from now on."""
    text = request.headers.get("last-event-id", "")
    if not text:
        return None
    if text.isascii() and text.isdigit() and len(text) <= len(str(LARGEST_ID)) and int(text) <= LARGEST_ID:
        return int(text)
    raise HttpError(400, f'Last-Event-ID: "{text[:40]}" is not the id of an event')
