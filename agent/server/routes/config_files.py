"""The HTTP endpoints that compare and copy configuration files. The console's socket offers neither."""

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.requests.files import FileReport, FileRequest
from agent.api.requests.follow import Preview, PreviewRequest
from agent.api.transport.responses import decode, read_body, to_json
from agent.core.ids import NodeId
from agent.readiness.files.service import ConfigFiles
from agent.server.openapi import Operation, post

MAX_PREVIEW_BYTES = 8 << 20  # The request lists up to 50,000 paths, which the agent compresses for the peer.


class FileBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to compare or copy the files of a standby."""

    node: str
    request: FileRequest


class PreviewBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to preview a copy of settings to a node."""

    node: str
    request: PreviewRequest


class FileEndpoints:
    """Request handlers for `/v1/files`."""

    def __init__(self, files: ConfigFiles) -> None:
        self._files = files

    def operations(self) -> tuple[Operation, ...]:
        """Return the API operations for configuration files."""
        summary = "Compare a standby's configuration files with the owner's, or copy one of them"
        preview = "Describe a node's settings, or judge whether this node's would work there"
        return (
            post("/v1/files", self.submit, summary, body=FileBody, answer=FileReport),
            post("/v1/files/preview", self.preview, preview, body=PreviewBody, answer=Preview),
        )

    async def submit(self, request: Request) -> Response:
        """Have a standby execute a request, and respond with its report."""
        body = decode(await read_body(request), FileBody, 'send {"node": "NODE", "request": {"action": …}}')
        return to_json(await self._files.submit(NodeId(body.node), body.request))

    async def preview(self, request: Request) -> Response:
        """Have a node answer a request about its settings, and respond with its preview."""
        content = await read_body(request, MAX_PREVIEW_BYTES)
        body = decode(content, PreviewBody, 'send {"node": "NODE", "request": {"entries": […]}}')
        return to_json(await self._files.preview.submit(NodeId(body.node), body.request))
