"""What would happen, over HTTP, and the same for real."""

from __future__ import annotations

import time

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from agent.api.analysis.lookup import find_hierarchy, hierarchy_of_resource, unknown
from agent.api.reports import DrillReport, DrillsReport, PlanReport, PlanWanted, StatusReport
from agent.api.routes.core_commands import answer_report
from agent.api.routes.openapi import Guard, Operation, Within, console_get, console_post
from agent.api.transport.caller import asker
from agent.api.transport.responses import HttpError, decode, read_body, to_answer, to_json
from agent.api.views.drills import Drills
from agent.api.views.facade import Facade

HOW = 'send {"event": "node-lost", "name": "NODE"}; docs/api.md lists the events'

LARGEST_REPORT_BYTES = 1 << 20


class PlanEndpoints:
    """Of one agent."""

    def __init__(self, reports: Facade, drills: Drills) -> None:
        self._reports, self._drills = reports, drills

    def operations(self, within: Within, guard: Guard) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        return (
            console_post(
                "/v1/plan", within(self.plan), "what an event would cause", answer=PlanReport, body=PlanWanted
            ),
            console_post("/v1/drills", guard(within(self.drill)), "carry out a drill", body=PlanWanted),
            console_post(
                "/v1/drills/report",
                guard(within(self.keep)),
                "store a drill's report",
                answer=DrillReport,
                body=DrillReport,
            ),
            console_get("/v1/drills", within(self.kept), "reports of drills", DrillsReport),
        )

    async def drill(self, request: Request) -> Response:
        """It happens; what ends an agent is asked of another one."""
        status = self._reports.status()
        wanted = _checked(decode(await read_body(request), PlanWanted, HOW), status)
        if wanted.event == "upgrade":
            raise HttpError(400, "there is no drill of an upgrade", "`kage plan upgrade` shows what it does")
        if wanted.event in {"node-lost", "leave"} and wanted.name == status.node:
            text = f"{wanted.name} is this node, and wouldn't see what happens"
            raise HttpError(400, text, "ask another one")
        return to_answer(answer_report(await self._drills.start(wanted, asker())))

    async def keep(self, request: Request) -> Response:
        """What a drill measured."""
        report = decode(
            await read_body(request, LARGEST_REPORT_BYTES), DrillReport, "send what `kage drill` measured"
        )
        if not 0 <= report.start_time <= time.time():
            raise HttpError(400, "start_time: a drill that is over began before now")
        return to_json(await self._drills.keep(report, asker()))

    async def kept(self, _request: Request) -> Response:
        """What drills measured."""
        return to_json(await self._drills.all())

    async def plan(self, request: Request) -> Response:
        """It happens to copies alone."""
        wanted = _checked(decode(await read_body(request), PlanWanted, HOW), self._reports.status())
        try:
            return to_json(await self._reports.plan(wanted))
        except LookupError as error:
            raise HttpError(504, str(error), "`kage nodes` shows the state of each node") from None


def _checked(wanted: PlanWanted, status: StatusReport) -> PlanWanted:
    """With the hierarchy's own name; raises HttpError for what the cluster hasn't got."""
    name = wanted.name
    match wanted.event:
        case "node-lost" | "leave":
            known = [each.name for each in status.nodes]
            if name not in known:
                what = unknown(status, name) if name in status.workers else f'no node is called "{name}"'
                raise HttpError(404, what, f"the nodes are {', '.join(known)}")
            alive = [each.name for each in status.nodes if each.standing in {"self", "alive"}]
            if name not in alive:
                raise HttpError(400, f"{name} isn't heard, so nothing more can happen to it", "`kage status`")
        case "path-lost":
            paths = sorted({path.name for each in status.nodes for path in each.paths})
            if name not in paths:
                raise HttpError(404, f'no comm path is called "{name}"', f"the paths are {', '.join(paths)}")
        case "resource-failed":
            if hierarchy_of_resource(status, name) is None:
                raise HttpError(404, f'no resource has the tag "{name}"', "`kage status` shows the tags")
        case "in-service":
            hierarchy = find_hierarchy(status, name)
            if hierarchy is None:
                raise HttpError(404, unknown(status, name), "`kage status` shows hierarchies and tags")
            return replace(wanted, name=hierarchy.name)
    return wanted
