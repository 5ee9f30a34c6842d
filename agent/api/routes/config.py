"""HTTP endpoints to read, reload, preview and apply the cluster configuration."""

from __future__ import annotations

import asyncio

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import ConfigReport, ConfigText, PlanReport, VersionView
from agent.api.reports.configuration import APPLIED_WITHIN_S
from agent.api.routes.core_commands import answer_report
from agent.api.routes.openapi import Guard, Operation, TimeoutWrapper, console_get, console_post, post
from agent.api.transport.caller import current_caller
from agent.api.transport.responses import (
    MAX_CONFIG_BODY_BYTES,
    HttpError,
    command_response,
    decode,
    read_body,
    to_json,
)
from agent.api.views.facade import Facade
from agent.core.ids import NodeId
from agent.reconfig.apply import ConfigCoordinator
from agent.reconfig.reload import Reloader
from agent.runtime.result import Rejection


class Applied(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to apply a configuration to all nodes."""

    text: str
    dry_run: bool = False
    # If set, the request is rejected unless the active configuration's text has this digest.
    instead_of: str = ""
    name: str = ""  # The name of the file that the text came from.


class PlannedText(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to predict how applying a configuration would affect the services."""

    text: str
    name: str = ""  # The name of the file that the text came from.


class ConfigEndpoints:
    """Request handlers for the cluster configuration (`/v1/config`)."""

    def __init__(self, reports: Facade, reloader: Reloader, coordinator: ConfigCoordinator) -> None:
        self._reports, self._reloader, self._coordinator = reports, reloader, coordinator

    def operations(self, with_timeout: TimeoutWrapper, guard: Guard) -> tuple[Operation, ...]:
        """Return the API operations for the configuration."""
        return (
            console_get("/v1/config", guard(self.show), "Get the active configuration", ConfigReport),
            post("/v1/config/reload", with_timeout(self.reload), "Reload this node's configuration file"),
            post("/v1/config/preview", self.preview, "Preview the changes that a reload would make"),
            console_post(
                "/v1/config/apply", guard(self.apply), "Apply a configuration to all nodes", body=Applied
            ),
            console_post(
                "/v1/config/plan",
                guard(self.plan),
                "Predict how applying a configuration would affect the services",
                answer=PlanReport,
                body=PlannedText,
            ),
            Operation(
                "/v1/config/versions",
                self.versions,
                "List this node's configuration history",
                list[VersionView],
            ),
            Operation(
                "/v1/config/nodes/{node}",
                with_timeout(self.node_config),
                "Get the active configuration of a node",
                ConfigText,
            ),
        )

    async def show(self, _request: Request) -> Response:
        """Respond with this node's active configuration."""
        return to_json(self._reports.config())

    async def reload(self, _request: Request) -> Response:
        """Reload this node's configuration file and respond with the result."""
        return command_response(answer_report(await self._reloader.reload()))

    async def preview(self, _request: Request) -> Response:
        """Respond with the changes that reloading this node's configuration file would make."""
        async with asyncio.timeout(APPLIED_WITHIN_S):
            return command_response(answer_report(await self._reloader.preview()))

    async def apply(self, request: Request) -> Response:
        """Activate the configuration in the request body on all nodes or on none (two-phase commit)."""
        body = await read_body(request, MAX_CONFIG_BODY_BYTES)
        params = decode(body, Applied, 'send {"text": "…"}; add "dry_run": true to only preview the changes')
        async with asyncio.timeout(APPLIED_WITHIN_S):
            result = await self._coordinator.apply(
                params.text,
                dry_run=params.dry_run,
                base_digest=params.instead_of,
                name=params.name,
                user=current_caller(),
            )
        return command_response(answer_report(result))

    async def plan(self, request: Request) -> Response:
        """Predict how applying the configuration in the request body would affect the services."""
        body = await read_body(request, MAX_CONFIG_BODY_BYTES)
        params = decode(body, PlannedText, 'send {"text": "…"}')
        try:
            async with asyncio.timeout(APPLIED_WITHIN_S):
                return to_json(await self._reports.plan_config(params.text, params.name))
        except LookupError as error:
            raise HttpError(504, str(error), "run `kage nodes` to see the state of each node") from None

    async def versions(self, _request: Request) -> Response:
        """Respond with this node's configuration history, oldest first."""
        versions = self._coordinator.versions.all()
        return to_json([VersionView(**msgspec.structs.asdict(version)) for version in versions])

    async def node_config(self, request: Request) -> Response:
        """Respond with the active configuration of the node named in the request path."""
        node = NodeId(request.path_params["node"])
        result = await self._coordinator.fetch_text(node)
        if isinstance(result, Rejection):
            raise HttpError(404, str(result), "run `kage status` to list the nodes")
        return to_json(ConfigText(node=node, text=result))
