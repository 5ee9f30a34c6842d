"""What the cluster is asked over HTTP, and told to do. Every wait has an end."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from typing import TypeVar

import msgspec
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from agent.api.analysis.event_filter import LARGEST_LIMIT
from agent.api.analysis.lookup import find_hierarchy, hierarchy_of_resource, unknown
from agent.api.analysis.prometheus import metrics
from agent.api.analysis.verdict import judged
from agent.api.reports import (
    AnswerReport,
    ConsoleReport,
    EventView,
    ExplanationView,
    HierarchyView,
    ReadyView,
    StatusReport,
    TimelineReport,
)
from agent.api.routes.backend import Backend
from agent.api.routes.balancers import pools
from agent.api.routes.core_commands import answer_report
from agent.api.routes.kit_queries import own_mirrors
from agent.api.routes.openapi import Endpoint, Operation, console_get, console_post, post
from agent.api.routes.stream import stream
from agent.api.transport.caller import asker
from agent.api.transport.responses import (
    LARGEST_ID,
    HttpError,
    decode,
    read_body,
    read_number,
    to_answer,
    to_json,
)
from agent.core.ids import HierarchyId, NodeId, Tag
from agent.core.messages import AskKit, BringInService, Confirm, Recover, TakeOutOfService
from agent.core.resources.manual_stop import START, STOP
from agent.pools.reports import Order

T = TypeVar("T")

ANSWER_WITHIN_S = 10.0
_WHOLE = {STOP: "out-of-service", START: "in-service"}  # what does the same to all of a hierarchy

_log = logging.getLogger(__name__)


class InServiceBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of an in-service request; node None: the one that fits best."""

    node: str | None = None
    owner_is_off: str | None = None
    term: int | None = None  # as whoever asks saw it: refused if another one has begun


class StoppedBody(msgspec.Struct):
    """The body of a request to stop a hierarchy."""

    with_all: bool = False  # it stops as everything does, and starts again with everything


def _stops_with_all(body: bytes) -> bool:
    """Anything that isn't such a body says no: the first release read none."""
    try:
        return msgspec.json.decode(body, type=StoppedBody).with_all
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False


class AloneBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request to stop one resource."""

    above: bool = False  # what depends on it, too


class ConfirmationBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of an answer to whether a lost owner's hierarchy shall be taken over."""

    take: bool


class Endpoints:
    """One method for each route."""

    def __init__(self, backend: Backend, *, believed: bool = True) -> None:
        self._reports, self._core = backend.reports, backend.core
        self._pools, self._explaining = backend.services.pools, backend.services.explaining
        self.believed = believed  # whoever asks, where he says that a machine is off
        self._waits: set[asyncio.Timeout] = set()
        self._ending = asyncio.Event()

    def operations(self) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        within, get = self.within_limit, console_get
        hierarchy, resource = "/v1/hierarchies/{name:path}", "/v1/resources/{tag:path}"
        return (
            get("/v1/status", self.status, "the cluster as this node sees it", StatusReport),
            get("/v1/stream", self.stream, "server-sent events: status, event, beat", "text/event-stream"),
            get("/v1/ready", within(self.ready), "are the standbys ready to take over", list[ReadyView]),
            get("/v1/console", self.console, "how people sign in to the console", ConsoleReport),
            Operation("/v1/metrics", within(self.metrics), "figures for Prometheus", "text/plain"),
            get("/v1/events", self.events, "this node's events", list[EventView], query=("limit", "after")),
            get("/v1/timelines", self.timelines, "this node's moves", list[TimelineReport], query=("limit",)),
            get(
                f"{hierarchy}/explain",
                within(self.explain),
                "why each node runs it or doesn't",
                list[ExplanationView],
            ),
            console_post(f"{hierarchy}/in-service", self.in_service, "start or move it", body=InServiceBody),
            console_post(
                f"{hierarchy}/out-of-service", self.out_of_service, "stop it everywhere", body=StoppedBody
            ),
            console_post(
                f"{hierarchy}/confirm", self.confirm, "answer whether to take over", body=ConfirmationBody
            ),
            console_post(f"{resource}/recover", self.recover, "repair a resource"),
            post(f"{resource}/stop", within(self.stop), "stop one resource", body=AloneBody),
            post(f"{resource}/start", within(self.start), "start a stopped resource"),
            post("/v1/depart", self.depart, "hand over everything that runs here"),
        )

    def end(self) -> None:
        """Answer at once what still waits: the agent ends."""
        self._ending.set()
        for wait in [wait for wait in self._waits if not wait.expired()]:
            wait.reschedule(asyncio.get_running_loop().time())

    async def status(self, _request: Request) -> Response:
        return to_json(judged(self._reports.status()))

    async def stream(self, request: Request) -> Response:
        return stream(self._reports, request, self._ending)

    async def events(self, request: Request) -> Response:
        limit = read_number(request, "limit", default=100, least=1, most=LARGEST_LIMIT)
        after = read_number(request, "after", default=0, least=0, most=LARGEST_ID)
        return to_json(await self._bounded(self._reports.events(limit, after)))

    async def timelines(self, request: Request) -> Response:
        limit = read_number(request, "limit", default=1, least=1, most=LARGEST_LIMIT)
        return to_json(await self._bounded(self._reports.timelines(limit)))

    async def ready(self, _request: Request) -> Response:
        return to_json(await self._reports.ready())

    async def console(self, _request: Request) -> Response:
        known = self._reports.console()
        return to_json(known if self.believed else replace(known, rights=[]))

    async def depart(self, _request: Request) -> Response:
        return to_answer(self._core.depart())

    async def in_service(self, request: Request) -> Response:
        wanted = decode(
            await self._bounded(read_body(request)), InServiceBody, 'send {"node": "NAME"} or {"node": null}'
        )
        hierarchy = self._movable(request.path_params["name"])
        if wanted.node is not None and wanted.node not in hierarchy.nodes:
            raise HttpError(
                400,
                f'{hierarchy.name} can\'t run on a node called "{wanted.node}"',
                f"it runs on {' or '.join(hierarchy.nodes)}",
            )
        if wanted.owner_is_off is not None and not self.believed:
            raise HttpError(403, "the console can't confirm that a machine is off", "use kage on a node")
        if wanted.term not in {None, hierarchy.term}:
            text = f"{hierarchy.name} has moved since you looked: term {hierarchy.term}, not {wanted.term}"
            return to_answer(AnswerReport(accepted=False, text=text))
        node = None if wanted.node is None else NodeId(wanted.node)
        off = None if wanted.owner_is_off is None else NodeId(wanted.owner_is_off)
        command = BringInService(hierarchy=HierarchyId(hierarchy.name), node=node, owner_is_off=off)
        return to_answer(await self._bounded(self._core.command(command)))

    async def out_of_service(self, request: Request) -> Response:
        body = await self._bounded(read_body(request))
        hierarchy = self._movable(request.path_params["name"])
        if _stops_with_all(body) and not hierarchy.held:
            is_new_term = hierarchy.owner is None and hierarchy.authority is None  # nobody votes on it
            term = hierarchy.term + is_new_term  # what it is once it has stopped
            order = Order(pool=hierarchy.name, do="hierarchy-out", term=term, user=asker())
            noted = answer_report(await self._bounded(self._pools.order(order)))
            if not noted.accepted:
                alone = f"stop it alone: kage out-of-service {hierarchy.name}"
                return to_answer(replace(noted, text=f"{noted.text}; {alone}"))
        command = TakeOutOfService(hierarchy=HierarchyId(hierarchy.name))
        return to_answer(await self._bounded(self._core.command(command)))

    async def confirm(self, request: Request) -> Response:
        body = await self._bounded(read_body(request))
        said = decode(body, ConfirmationBody, 'send {"take": true} or {"take": false}')
        hierarchy = self._hierarchy(request.path_params["name"])
        command = Confirm(hierarchy=HierarchyId(hierarchy.name), take=said.take)
        return to_answer(await self._bounded(self._core.command(command)))

    async def recover(self, request: Request) -> Response:
        hierarchy, tag = self._resource(request)
        return to_answer(await self._bounded(self._core.command(Recover(hierarchy=hierarchy, tag=tag))))

    async def stop(self, request: Request) -> Response:
        above = decode(await read_body(request), AloneBody, 'send {"above": true} or {}').above
        return await self._alone(request, STOP, (("above", "yes"),) if above else ())

    async def start(self, request: Request) -> Response:
        return await self._alone(request, START)

    async def _alone(
        self, request: Request, verb: str, arguments: tuple[tuple[str, str], ...] = ()
    ) -> Response:
        hierarchy, tag = self._resource(request, f"to {verb} a whole hierarchy: kage {_WHOLE[verb]} NAME")
        command = AskKit(hierarchy=hierarchy, tag=tag, node=None, verb=verb, arguments=arguments)
        return to_answer(await self._core.command(command))

    async def explain(self, request: Request) -> Response:
        name = HierarchyId(self._hierarchy(request.path_params["name"]).name)
        explanations = await self._explaining.all(name)
        return to_json([ExplanationView(**msgspec.structs.asdict(found)) for found in explanations])

    async def metrics(self, _request: Request) -> Response:
        status = self._reports.status()
        own_pools = await pools(self._core, status, status.node)
        mirrors = await own_mirrors(self._reports, self._core, status)
        text = metrics(status, mirrors, own_pools, self._reports.watched())
        return Response(text, media_type="text/plain; version=0.0.4; charset=utf-8")

    def within_limit(self, endpoint: Endpoint) -> Endpoint:
        """An endpoint that takes no longer than an answer may."""

        async def answer(request: Request) -> Response:
            return await self._bounded(endpoint(request))

        return answer

    async def _bounded(self, answer: Awaitable[T]) -> T:
        async with asyncio.timeout(ANSWER_WITHIN_S) as wait:
            self._waits.add(wait)
            try:
                return await answer
            finally:
                self._waits.discard(wait)

    def _resource(
        self, request: Request, hint: str = "`kage status` shows the tags"
    ) -> tuple[HierarchyId, Tag]:
        tag = request.path_params["tag"]
        hierarchy = hierarchy_of_resource(self._reports.status(), tag)
        if hierarchy is None:
            raise HttpError(404, f'no resource has the tag "{tag}"', hint)
        return HierarchyId(hierarchy.name), Tag(tag)

    def _movable(self, name: str) -> HierarchyView:
        """One that isn't a pool's instance: whoever plans would soon undo what is done to that."""
        hierarchy, status = self._hierarchy(name), self._reports.status()
        if hierarchy.name in status.pools:
            text = f"{hierarchy.name} is a pool, and the node that plans it starts and stops its instances"
            order = f"kage pool start {hierarchy.name} --node {status.node}"
            raise HttpError(400, text, f"{order}, or stop in place of start")
        return hierarchy

    def _hierarchy(self, name: str) -> HierarchyView:
        status = self._reports.status()
        hierarchy = find_hierarchy(status, name)
        if hierarchy is None:
            raise HttpError(404, unknown(status, name), "`kage status` shows hierarchies and tags")
        return hierarchy
