"""Maintenance as people ask for it and see it; what it means is in `agent.core.policy.maintenance`."""

from __future__ import annotations

import time
from dataclasses import replace

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.analysis.lookup import find_hierarchy, unknown
from agent.api.reports import AnswerReport, StatusReport
from agent.api.routes.core_commands import CoreCommands
from agent.api.routes.openapi import Operation, Within, post
from agent.api.transport.responses import HttpError, decode, read_body, to_answer
from agent.api.views.facade import Facade
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Maintain, Maintenance, brief

LONGEST_MS = 366 * 86_400_000
DEFAULT_MS = 4 * 3_600_000


class MaintenanceBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request to begin or end maintenance."""

    name: str | None = None  # a hierarchy, a resource in it, or a node; None: every hierarchy, or all to end
    for_ms: int | None = 0  # 0: it is over; None: as it is, or 4 hours
    why: str = ""
    stop: bool = False  # the hierarchy is out of service meanwhile
    move: bool = False  # what the node runs goes to others


class MaintenanceEndpoints:
    """Its one route."""

    def __init__(self, reports: Facade, core: CoreCommands) -> None:
        self._reports, self._core = reports, core

    def operations(self, within: Within) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        return (post("/v1/maintenance", within(self.change), "change maintenance", body=MaintenanceBody),)

    async def change(self, request: Request) -> Response:
        """Begin it, change it, or end it."""
        wanted = decode(await read_body(request), MaintenanceBody, 'send {"name": "NAME", "for_ms": 3600000}')
        if not 0 <= (wanted.for_ms or 0) <= LONGEST_MS:
            raise HttpError(400, "maintenance lasts a year at most", "it can be renewed at any time")
        told = [
            await self._core.command(Maintain(word=each)) for each in _words(self._reports.status(), wanted)
        ]
        texts = dict.fromkeys(each.text for each in told)
        return to_answer(AnswerReport(accepted=all(each.accepted for each in told), text="; ".join(texts)))


def _words(status: StatusReport, wanted: MaintenanceBody) -> list[Maintenance]:
    """One for each thing that it is about; raises HttpError."""
    is_node = any(each.name == wanted.name for each in status.nodes)
    if is_node and wanted.stop:
        hint = (
            "kage maintenance on NAME --stop stops a hierarchy; on a node, "
            "--move moves its services to other nodes"
        )
        raise HttpError(400, f"{wanted.name} is a node: it can be emptied, not stopped", hint)
    if wanted.move and not is_node:
        hint = "kage in-service NAME --node NODE moves a hierarchy"
        raise HttpError(400, "only what a node runs can be moved by its maintenance", hint)
    if is_node:
        return [_word(status, wanted, node=wanted.name)]
    if wanted.name is None and not status.hierarchies:
        raise HttpError(400, "no hierarchies are configured", "kage check shows what the file says")
    if wanted.name is None and wanted.for_ms == 0:
        nodes = [each.name for each in status.nodes if each.maintenance is not None]
        names = [each.name for each in status.hierarchies if each.maintenance is not None]
        if nodes or names:
            return [
                *(_word(status, wanted, node=each) for each in nodes),
                *(_word(status, wanted, hierarchy=each) for each in names),
            ]
    if wanted.name is None:
        names = [each.name for each in status.hierarchies]
    elif (found := find_hierarchy(status, wanted.name)) is not None:
        names = [found.name]
    else:
        raise HttpError(404, unknown(status, wanted.name), "`kage status` shows nodes, hierarchies and tags")
    return [_word(status, wanted, hierarchy=name) for name in names]


def _word(
    status: StatusReport, wanted: MaintenanceBody, *, hierarchy: str | None = None, node: str | None = None
) -> Maintenance:
    """On one thing; if it is in maintenance, what isn't said stays as it is."""
    now_ms = round(time.time() * 1_000)
    word = Maintenance(
        hierarchy=HierarchyId(hierarchy) if hierarchy is not None else None,
        node=NodeId(node) if node is not None else None,
        since_ms=now_ms,
        until_ms=0 if wanted.for_ms == 0 else now_ms + (wanted.for_ms or DEFAULT_MS),
        why=brief(wanted.why),
        stops=wanted.stop,
        moves=wanted.move,
    )
    things = status.nodes if hierarchy is None else status.hierarchies
    known = next((each.maintenance for each in things if each.name == (hierarchy or node)), None)
    if known is None or wanted.for_ms == 0:
        return word
    return replace(
        word,
        until_ms=round(known.until_time * 1_000) if wanted.for_ms is None else word.until_ms,
        why=word.why or known.why,
        stops=word.stops or known.stops,
        moves=word.moves or known.moves,
    )
