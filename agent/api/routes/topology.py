"""The HTTP endpoint for the cluster's topology."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports.topology import TopologyReport
from agent.api.routes.openapi import Operation, TimeoutWrapper, console_get
from agent.api.transport.responses import to_json
from agent.api.views.facade import Facade


def topology_operation(reports: Facade, with_timeout: TimeoutWrapper) -> Operation:
    """Return the API operation `GET /v1/topology`."""

    async def topology(_request: Request) -> Response:
        return to_json(await reports.topology())

    summary = "Get the zones, the comm paths between all nodes, and the services' addresses and routes"
    return console_get("/v1/topology", with_timeout(topology), summary, TopologyReport)
