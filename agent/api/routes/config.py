"""The configuration over HTTP: what is in force here and elsewhere, and another in its place."""

from __future__ import annotations

import asyncio

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import ConfigReport, ConfigText, PlanReport, VersionView
from agent.api.reports.configuration import APPLIED_WITHIN_S
from agent.api.routes.core_commands import answer_report
from agent.api.routes.openapi import Guard, Operation, Within, console_get, console_post, post
from agent.api.transport.caller import asker
from agent.api.transport.responses import LARGEST_TEXT_BYTES, HttpError, decode, read_body, to_answer, to_json
from agent.api.views.facade import Facade
from agent.core.ids import NodeId
from agent.reconfig.apply import ConfigCoordinator
from agent.reconfig.reload import Reloader
from agent.runtime.result import Rejection


class Applied(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request to put a configuration in force everywhere."""

    text: str
    dry_run: bool = False
    instead_of: str = ""  # a text's digest: refused if another one is in force
    name: str = ""  # of the file that it is from


class PlannedText(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a question: what would it do."""

    text: str
    name: str = ""  # of the file that it is from


class ConfigEndpoints:
    """One method for each route."""

    def __init__(self, reports: Facade, reloader: Reloader, applying: ConfigCoordinator) -> None:
        self._reports, self._reloader, self._applying = reports, reloader, applying

    def operations(self, within: Within, guard: Guard) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        return (
            console_get("/v1/config", guard(self.show), "the configuration in force", ConfigReport),
            post("/v1/config/reload", within(self.reload), "read this node's file again"),
            post("/v1/config/preview", self.preview, "what reading it again would do"),
            console_post(
                "/v1/config/apply", guard(self.apply), "apply a configuration to every node", body=Applied
            ),
            console_post(
                "/v1/config/plan",
                guard(self.plan),
                "what applying it would do to the services",
                answer=PlanReport,
                body=PlannedText,
            ),
            Operation("/v1/config/versions", self.versions, "what was in force here", list[VersionView]),
            Operation(
                "/v1/config/nodes/{node}", within(self.of_node), "what a node has in force", ConfigText
            ),
        )

    async def show(self, _request: Request) -> Response:
        """What is in force here."""
        return to_json(self._reports.config())

    async def reload(self, _request: Request) -> Response:
        """This node's file, read again."""
        return to_answer(answer_report(await self._reloader.reload()))

    async def preview(self, _request: Request) -> Response:
        """What that would do."""
        async with asyncio.timeout(APPLIED_WITHIN_S):
            return to_answer(answer_report(await self._reloader.preview()))

    async def apply(self, request: Request) -> Response:
        """A text in force on all nodes, or on none."""
        body = await read_body(request, LARGEST_TEXT_BYTES)
        wanted = decode(body, Applied, 'send {"text": "…"}, and "dry_run": true to only see what it would do')
        async with asyncio.timeout(APPLIED_WITHIN_S):
            result = await self._applying.apply(
                wanted.text,
                dry_run=wanted.dry_run,
                instead_of=wanted.instead_of,
                name=wanted.name,
                user=asker(),
            )
        return to_answer(answer_report(result))

    async def plan(self, request: Request) -> Response:
        """What applying it would do to the services."""
        body = await read_body(request, LARGEST_TEXT_BYTES)
        wanted = decode(body, PlannedText, 'send {"text": "…"}')
        try:
            async with asyncio.timeout(APPLIED_WITHIN_S):
                return to_json(await self._reports.plan_config(wanted.text, wanted.name))
        except LookupError as error:
            raise HttpError(504, str(error), "`kage nodes` shows the state of each node") from None

    async def versions(self, _request: Request) -> Response:
        """What was in force here."""
        versions = self._applying.versions.all()
        return to_json([VersionView(**msgspec.structs.asdict(version)) for version in versions])

    async def of_node(self, request: Request) -> Response:
        """What is in force on another node."""
        node = NodeId(request.path_params["node"])
        found = await self._applying.of(node)
        if isinstance(found, Rejection):
            raise HttpError(404, str(found), "`kage status` shows the nodes")
        return to_json(ConfigText(node=node, text=found))
