"""HTTP endpoints for plans, which simulate an event, and drills, which cause it in the live cluster."""

import time

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from agent.api.lookup import find_hierarchy, hierarchy_of_resource, unknown_name_message
from agent.api.reports import (
    AnswerReport,
    DrillReport,
    DrillsReport,
    DrillWanted,
    PlanReport,
    PlanWanted,
    StatusReport,
)
from agent.api.transport.caller import current_caller
from agent.api.transport.responses import HttpError, command_response, decode, read_body, to_json
from agent.health.drill_maintenance import maintenance_conflict
from agent.server.backend.core_commands import answer_report
from agent.server.openapi import Guard, Operation, TimeoutWrapper, console_get, console_post
from agent.server.views.drills import Drills
from agent.server.views.facade import Facade
from agent.system.manual import page

BODY_HINT = f'send {{"event": "node-lost", "name": "NODE"}}; {page("docs/reference/api.md")} lists the events'

MAX_REPORT_BYTES = 1 << 20


class PlanEndpoints:
    """Request handlers for simulations (`/v1/plan`) and live failure tests (`/v1/drills`)."""

    def __init__(self, reports: Facade, drills: Drills) -> None:
        self._reports, self._drills = reports, drills

    def operations(
        self, with_timeout: TimeoutWrapper, guard: Guard, with_check_timeout: TimeoutWrapper | None = None
    ) -> tuple[Operation, ...]:
        """Return the API operations for plans and drills."""
        with_check_timeout = with_check_timeout or with_timeout
        return (
            console_post(
                "/v1/plan",
                with_check_timeout(self.plan),
                "Simulate an event and predict its effect",
                answer=PlanReport,
                body=PlanWanted,
            ),
            console_post(
                "/v1/drills",
                guard(with_check_timeout(self.drill)),
                "Start a drill in the live cluster",
                body=DrillWanted,
            ),
            console_post(
                "/v1/drills/report",
                guard(with_timeout(self.save_report)),
                "Store the report of a drill",
                answer=DrillReport,
                body=DrillReport,
            ),
            console_get(
                "/v1/drills",
                with_timeout(self.list_reports),
                "List the drill reports of all nodes",
                DrillsReport,
            ),
        )

    async def drill(self, request: Request) -> Response:
        """Start a drill, which causes the requested event in the live cluster.

        A drill that stops a node's agent must be requested on another node, which can observe the result.
        """
        status = self._reports.status()
        plan_request = _validate_request(decode(await read_body(request), DrillWanted, BODY_HINT), status)
        if plan_request.event == "upgrade":
            raise HttpError(
                400,
                "an upgrade cannot be run as a drill",
                "run `kage plan upgrade` to simulate the upgrade instead",
            )
        if plan_request.event in {"node-lost", "leave"} and plan_request.name == status.node:
            text = (
                f"cannot run this drill from {plan_request.name}: the drill stops that node's agent, "
                "which then could not observe the result"
            )
            raise HttpError(400, text, "start the drill from another node")
        if conflict := maintenance_conflict(status, plan_request):
            return command_response(AnswerReport(accepted=False, text=conflict))
        return command_response(answer_report(await self._drills.start(plan_request, current_caller())))

    async def save_report(self, request: Request) -> Response:
        """Store the submitted drill report, and respond with the report and its storage location."""
        report = decode(
            await read_body(request, MAX_REPORT_BYTES),
            DrillReport,
            "send the report that `kage drill` produced",
        )
        if not 0 <= report.start_time <= time.time():
            raise HttpError(400, "invalid drill report: start_time must not be negative or in the future")
        return to_json(await self._drills.save_report(report, current_caller()))

    async def list_reports(self, _request: Request) -> Response:
        """Respond with the drill reports stored on all nodes."""
        return to_json(await self._drills.all())

    async def plan(self, request: Request) -> Response:
        """Simulate the requested event on a copy of the cluster state, and respond with the prediction."""
        plan_request = _validate_request(
            decode(await read_body(request), PlanWanted, BODY_HINT), self._reports.status()
        )
        try:
            return to_json(await self._reports.plan(plan_request))
        except LookupError as error:
            raise HttpError(504, str(error), "run `kage node list` to see the state of each node") from None


def _validate_request[Wanted: PlanWanted](plan_request: Wanted, status: StatusReport) -> Wanted:
    """Validate the name in a plan request. For an in-service event, resolve a resource tag to its hierarchy.

    Raise `HttpError` if the named object does not exist, or if the named node is already unreachable.
    """
    name = plan_request.name
    match plan_request.event:
        case "node-lost" | "leave":
            nodes = [node.name for node in status.nodes]
            if name not in nodes:
                error = (
                    unknown_name_message(status, name)
                    if name in status.workers
                    else f'no node is named "{name}"'
                )
                raise HttpError(404, error, f"the nodes are {', '.join(nodes)}")
            alive = [node.name for node in status.nodes if node.standing in {"self", "alive"}]
            if name not in alive:
                raise HttpError(
                    400,
                    f"cannot simulate or test the loss of {name}: the node is already unreachable",
                    "run `kage status` to see the node's state",
                )
        case "path-lost":
            paths = sorted({path.name for node in status.nodes for path in node.paths})
            if name not in paths:
                raise HttpError(
                    404, f'no comm path is named "{name}"', f"the comm paths are {', '.join(paths)}"
                )
        case "resource-failed":
            if hierarchy_of_resource(status, name) is None:
                raise HttpError(
                    404, f'no resource has the tag "{name}"', "run `kage status` to list the resource tags"
                )
        case "in-service":
            hierarchy = find_hierarchy(status, name)
            if hierarchy is None:
                raise HttpError(
                    404,
                    unknown_name_message(status, name),
                    "run `kage status` to list the hierarchies and resource tags",
                )
            return replace(plan_request, name=hierarchy.name)
    return plan_request
