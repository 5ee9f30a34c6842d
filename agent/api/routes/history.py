"""What happened in the whole cluster, over HTTP."""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.analysis.availability import availability
from agent.api.analysis.event_filter import Wanted, merged, read_places, write_places
from agent.api.analysis.lookup import find_hierarchy
from agent.api.reports import (
    AvailabilityReport,
    AvailabilityView,
    EventView,
    HistoryReport,
    StatusReport,
    TimelinesReport,
)
from agent.api.routes.openapi import Operation, Within, console_get
from agent.api.transport.responses import HttpError, to_json
from agent.api.views.facade import Facade
from agent.system.timeslice import in_slices


class HistoryEndpoints:
    """One method for each route."""

    def __init__(self, reports: Facade) -> None:
        self._reports = reports

    def operations(self, within: Within) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        get = partial(console_get, query=Wanted.__struct_fields__)
        return (
            get("/v1/history/events", within(self.events), "all nodes' events", HistoryReport),
            get("/v1/history/timelines", within(self.timelines), "all nodes' moves", TimelinesReport),
            get(
                "/v1/history/availability",
                within(self.availability),
                "how long hierarchies were in service",
                AvailabilityReport,
            ),
        )

    async def events(self, request: Request) -> Response:
        """The newest events that are wanted; after an earlier answer the next ones."""
        wanted, after = _read(request)
        story = await self._reports.history(after, here=wanted.here)
        tags = _tags(self._reports.status(), wanted.of)
        found = await in_slices(_found(story.events, wanted, tags))
        ids = after | {node: events[-1].id for node, events in story.events.items() if events}
        chosen = found[: wanted.limit] if wanted.after else found[-wanted.limit :]
        if wanted.after and len(chosen) < len(found):
            ids = after | {each.node: each.id for each in chosen}
        return to_json(
            HistoryReport(
                events=chosen,
                left_out=len(found) - len(chosen),
                nodes=story.nodes,
                after=write_places(ids),
            )
        )

    async def timelines(self, request: Request) -> Response:
        """The newest timelines that are wanted, newest first."""
        wanted, _ = _read(request)
        told = await self._reports.all_timelines(here=wanted.here)
        if wanted.of:
            hierarchy = find_hierarchy(self._reports.status(), wanted.of)
            wanted = msgspec.structs.replace(wanted, of=hierarchy.name if hierarchy else wanted.of)
        found = [each for each in told.timelines if wanted.is_timeline(each)]
        return to_json(TimelinesReport(timelines=found[: wanted.limit], nodes=told.nodes))

    async def availability(self, request: Request) -> Response:
        """For how much of the time each hierarchy was in service."""
        wanted, _ = _read(request)
        story, status = await self._reports.history({}, here=wanted.here), self._reports.status()
        until = min(wanted.until or status.time, status.time)
        if wanted.since >= until:
            raise HttpError(400, "since: it must be before now, and before until")
        silent = {each.node for each in story.nodes if each.trouble}

        def each_hierarchy() -> Generator[None, None, list[AvailabilityView]]:
            found = list[AvailabilityView]()
            for each in status.hierarchies:
                found.append(availability(each.name, story.events, silent, since=wanted.since, until=until))
                yield
            return found

        views = await in_slices(each_hierarchy())
        report = AvailabilityReport(
            cluster=status.cluster,
            since_time=wanted.since,
            until_time=until,
            hierarchies=views,
            nodes=story.nodes,
        )
        return to_json(report)


def _found(
    events: Mapping[str, Sequence[EventView]], wanted: Wanted, tags: list[str]
) -> Generator[None, None, list[EventView]]:
    found = list[EventView]()
    for each in merged(events):
        if wanted.is_event(each, tags):
            found.append(each)
        yield
    return found


def _read(request: Request) -> tuple[Wanted, dict[str, int]]:
    try:
        wanted = msgspec.convert(dict(request.query_params), Wanted, strict=False)
    except msgspec.ValidationError as error:
        raise HttpError(
            400, f"the query can't be read: {error}", "GET /v1/openapi.json lists the API"
        ) from None
    try:
        return wanted, read_places(wanted.after)
    except ValueError:
        raise HttpError(400, "after: give what the answer before had there") from None


def _tags(status: StatusReport, name: str) -> list[str]:
    """The resources of that hierarchy; what was deleted or never existed has none."""
    named = next((each for each in status.hierarchies if each.name == name), None)
    return [each.tag for each in named.resources] if named else []
