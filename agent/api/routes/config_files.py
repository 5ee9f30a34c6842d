"""The HTTP endpoint that compares and copies configuration files. The console's socket does not offer it."""

from __future__ import annotations

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.routes.openapi import Operation, post
from agent.api.transport.responses import decode, read_body, to_json
from agent.core.ids import NodeId
from agent.services.config_files.messages import FileReport, FileRequest
from agent.services.config_files.service import ConfigFiles


class FileBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to compare or copy the files of a standby."""

    node: str
    request: FileRequest


class FileEndpoints:
    """Request handlers for `/v1/files`."""

    def __init__(self, files: ConfigFiles) -> None:
        self._files = files

    def operations(self) -> tuple[Operation, ...]:
        """Return the API operations for configuration files."""
        summary = "Compare a standby's configuration files with the owner's, or copy one of them"
        return (post("/v1/files", self.submit, summary, body=FileBody, answer=FileReport),)

    async def submit(self, request: Request) -> Response:
        """Have a standby execute a request, and respond with its report."""
        body = decode(await read_body(request), FileBody, 'send {"node": "NODE", "request": {"action": …}}')
        return to_json(await self._files.submit(NodeId(body.node), body.request))
