"""HTTP endpoints for the cluster-wide history: events, takeover timelines and availability."""

from collections.abc import Generator, Mapping, Sequence
from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.event_filter import HistoryQuery, decode_cursor, encode_cursor, merge_events
from agent.api.lookup import find_hierarchy
from agent.api.reports import (
    AvailabilityReport,
    AvailabilityView,
    EventView,
    HierarchyView,
    HistoryReport,
    StatusReport,
    TimelineReport,
    TimelinesReport,
)
from agent.api.transport.caller import wants_output
from agent.api.transport.responses import HttpError, to_json
from agent.config.toml.spelling import fold
from agent.decoding import convert
from agent.health.history.agent_runs import find_runs
from agent.health.history.availability import availability, measure_outage_ms
from agent.health.service_state import may_run_unseen
from agent.server.backend.backend import Backend
from agent.server.backend.evidence import current_health
from agent.server.openapi import Operation, TimeoutWrapper, console_get
from agent.server.views.facade import ClusterHistory
from agent.system.timeslice import run_in_slices

_NUMBERS = ("since", "until", "limit")  # The query parameters that are numbers.


class HistoryEndpoints:
    """Request handlers for the cluster-wide history (`/v1/history`)."""

    def __init__(self, backend: Backend) -> None:
        self._backend, self._reports = backend, backend.reports

    def operations(self, with_timeout: TimeoutWrapper) -> tuple[Operation, ...]:
        """Return the API operations for the cluster-wide history."""
        get = partial(console_get, query=HistoryQuery.__struct_fields__)
        return (
            get(
                "/v1/history/events", with_timeout(self.events), "List the events of all nodes", HistoryReport
            ),
            get(
                "/v1/history/timelines",
                with_timeout(self.timelines),
                "List the failover, switchover and start timelines of all nodes",
                TimelinesReport,
            ),
            get(
                "/v1/history/availability",
                with_timeout(self.availability),
                "Get the uptime and the outages of each hierarchy",
                AvailabilityReport,
            ),
        )

    async def events(self, request: Request) -> Response:
        """Respond with the newest events that match the query or, if it has a cursor, with the next page."""
        query, after = _parse_query(request)
        history = await self._reports.history(after, here=query.here, with_output=wants_output(request))
        tags = _resource_tags(self._reports.status(), query.of)
        matches = await run_in_slices(_filter_events(history.events, query, tags))
        ids = after | {node: events[-1].id for node, events in history.events.items() if events}
        page = matches[: query.limit] if query.after else matches[-query.limit :]
        if query.after and len(page) < len(matches):
            ids = after | {event.node: event.id for event in page}
        return to_json(
            HistoryReport(
                events=page,
                left_out=len(matches) - len(page),
                nodes=history.nodes,
                after=encode_cursor(ids),
            )
        )

    async def timelines(self, request: Request) -> Response:
        """Respond with the newest takeover timelines that match the query, newest first."""
        query, _ = _parse_query(request)
        history = await self._reports.history({}, here=query.here, with_output=wants_output(request))
        status = self._reports.status(with_output=wants_output(request))
        report = await self._reports.all_timelines(
            here=query.here, history=history, with_output=wants_output(request)
        )
        if query.of:
            hierarchy = find_hierarchy(status, query.of)
            query = msgspec.structs.replace(query, of=hierarchy.name if hierarchy else query.of)
        matches = [timeline for timeline in report.timelines if query.matches_timeline(timeline)]
        timelines = await run_in_slices(_with_outages(matches[: query.limit], history, status))
        return to_json(TimelinesReport(timelines=timelines, nodes=report.nodes))

    async def availability(self, request: Request) -> Response:
        """Respond with the uptime and the outages of each hierarchy in the queried period."""
        query, _ = _parse_query(request)
        history = await self._reports.history({}, here=query.here, with_output=wants_output(request))
        status = self._reports.status(with_output=wants_output(request))
        until = min(query.until or status.time, status.time)
        if query.since >= until:
            raise HttpError(
                400, "invalid query parameter since: it must be in the past and earlier than until"
            )
        selected = find_hierarchy(status, query.of) if query.of else None
        hierarchies = [selected] if selected else status.hierarchies
        views = await run_in_slices(_compute_availability(history, hierarchies, query.since, until))
        report = AvailabilityReport(
            cluster=status.cluster,
            since_time=query.since,
            until_time=until,
            hierarchies=views,
            nodes=history.nodes,
            health=await current_health(self._backend, status, with_output=wants_output(request))
            if until == status.time
            else None,
        )
        return to_json(report)


def _compute_availability(
    history: ClusterHistory, hierarchies: Sequence[HierarchyView], since: float, until: float
) -> Generator[None, None, list[AvailabilityView]]:
    unreachable = {source.node for source in history.nodes if source.trouble}
    runs = yield from find_runs(history.events, unreachable)
    compute = partial(availability, agent_runs=runs, since=since, until=until)
    views = list[AvailabilityView]()
    for hierarchy in hierarchies:
        tags = {resource.tag for resource in hierarchy.resources}
        is_unseen = may_run_unseen(hierarchy)
        views.append(
            compute(hierarchy.name, tags=tags, resources=hierarchy.resources, may_run_unseen=is_unseen)
        )
        yield
    return views


def _with_outages(
    timelines: list[TimelineReport], history: ClusterHistory, status: StatusReport
) -> Generator[None, None, list[TimelineReport]]:
    """Add to each move the length of its outage, as the availability report has it."""
    names = {timeline.hierarchy for timeline in timelines}
    hierarchies = [view for view in status.hierarchies if view.name in names]
    for view in (yield from _compute_availability(history, hierarchies, 0.0, status.time)):
        for index, move in enumerate(timelines):
            if move.hierarchy == view.hierarchy and move.cause != "start":
                outage_ms = measure_outage_ms(view, move.start_time, move.start_time + move.total_ms / 1_000)
                if outage_ms > move.total_ms:
                    timelines[index] = msgspec.structs.replace(move, outage_ms=outage_ms)
                yield
    return timelines


def _filter_events(
    events: Mapping[str, Sequence[EventView]], query: HistoryQuery, tags: list[str]
) -> Generator[None, None, list[EventView]]:
    matches = list[EventView]()
    for event in merge_events(events):
        if query.matches_event(event, tags):
            matches.append(event)
        yield
    return matches


def _parse_query(request: Request) -> tuple[HistoryQuery, dict[str, int]]:
    values = {key: fold(text) if key in _NUMBERS else text for key, text in request.query_params.items()}
    try:
        query = convert(values, HistoryQuery, strict=False)
    except msgspec.ValidationError as error:
        raise HttpError(
            400, f"invalid query parameters: {error}", "GET /v1/openapi.json lists the API"
        ) from None
    try:
        return query, decode_cursor(query.after)
    except ValueError:
        raise HttpError(
            400, "invalid query parameter after: pass the `after` value of the previous response"
        ) from None


def _resource_tags(status: StatusReport, name: str) -> list[str]:
    """Return the resource tags of the hierarchy `name`, or an empty list if there is no such hierarchy."""
    hierarchy = next((view for view in status.hierarchies if view.name == name), None)
    return [resource.tag for resource in hierarchy.resources] if hierarchy else []
