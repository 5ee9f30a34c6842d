"""The configuration over HTTP: what is in force here and elsewhere, and another in its place."""

from __future__ import annotations

import asyncio

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.answers import LARGEST_TEXT_BYTES, HttpError, decode, read_body, to_answer, to_json
from agent.api.contract import APPLIED_WITHIN_S, AgentFacade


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

    def __init__(self, agent: AgentFacade) -> None:
        self._agent = agent

    async def show(self, _request: Request) -> Response:
        """What is in force here."""
        return to_json(self._agent.config())

    async def reload(self, _request: Request) -> Response:
        """This node's file, read again."""
        return to_answer(await self._agent.reload_config())

    async def preview(self, _request: Request) -> Response:
        """What that would do."""
        async with asyncio.timeout(APPLIED_WITHIN_S):
            return to_answer(await self._agent.reload_config(dry_run=True))

    async def apply(self, request: Request) -> Response:
        """A text in force on all nodes, or on none."""
        body = await read_body(request, LARGEST_TEXT_BYTES)
        wanted = decode(body, Applied, 'send {"text": "…"}, and "dry_run": true to only see what it would do')
        async with asyncio.timeout(APPLIED_WITHIN_S):
            answer = await self._agent.apply_config(
                wanted.text, dry_run=wanted.dry_run, instead_of=wanted.instead_of, name=wanted.name
            )
        return to_answer(answer)

    async def plan(self, request: Request) -> Response:
        """What applying it would do to the services."""
        body = await read_body(request, LARGEST_TEXT_BYTES)
        wanted = decode(body, PlannedText, 'send {"text": "…"}')
        try:
            async with asyncio.timeout(APPLIED_WITHIN_S):
                return to_json(await self._agent.plan_config(wanted.text, wanted.name))
        except LookupError as error:
            raise HttpError(504, str(error), "`kage nodes` shows the state of each node") from None

    async def versions(self, _request: Request) -> Response:
        """What was in force here."""
        return to_json(self._agent.versions())

    async def of_node(self, request: Request) -> Response:
        """What is in force on another node."""
        try:
            return to_json(await self._agent.config_of(request.path_params["node"]))
        except LookupError as error:
            raise HttpError(404, str(error), "`kage status` shows the nodes") from None
