"""The HTTP endpoint for the host requests of the guided commands. The console's socket does not offer it."""

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.requests.hosts import HostReport, HostRequest
from agent.api.transport.responses import MAX_HOST_BODY_BYTES, decode, read_body, to_json
from agent.core.ids import NodeId
from agent.guided.hosts.service import HostService
from agent.server.openapi import Operation, post


class HostBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to inspect or change the host of a node."""

    node: str
    request: HostRequest


class HostEndpoints:
    """Request handlers for `/v1/host`."""

    def __init__(self, hosts: HostService) -> None:
        self._hosts = hosts

    def operations(self) -> tuple[Operation, ...]:
        """Return the API operations for hosts."""
        summary = "Inspect or change the units and directories of an application on one node"
        return (post("/v1/host", self.submit, summary, body=HostBody, answer=HostReport),)

    async def submit(self, request: Request) -> Response:
        """Have a node execute a host request, and respond with its report."""
        content = await read_body(request, MAX_HOST_BODY_BYTES)
        body = decode(content, HostBody, 'send {"node": "NODE", "request": {"action": …}}')
        return to_json(await self._hosts.submit(NodeId(body.node), body.request))
