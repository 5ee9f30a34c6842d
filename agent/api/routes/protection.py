"""HTTP endpoints with which the console has a node run `kage protect` or `kage unprotect`."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterator
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.routes.openapi import Guard, Operation, console_get, console_post
from agent.api.transport.caller import current_caller
from agent.api.transport.responses import MAX_HOST_BODY_BYTES, HttpError, decode, read_body, to_json
from agent.api.views.facade import Facade
from agent.decoding import convert
from agent.services.hosts.messages import (
    ConfirmPlan,
    HostReport,
    ListRuns,
    Name,
    Protect,
    StartPlan,
    Unprotect,
)
from agent.services.hosts.service import HostService

_PLAN_HINT = 'send {"node": "NODE", "command": {"verb": "protect", "units": ["UNIT"]}}'


class PlanBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to start a dry run on a node."""

    node: str
    command: Protect | Unprotect


class ConfirmBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to apply the plan `id`. `disks` names the disk that it formats on each node."""

    node: str
    id: Name
    disks: dict[str, str] = {}


class ProtectionEndpoints:
    """Request handlers for `/v1/protection`."""

    def __init__(self, reports: Facade, hosts: HostService) -> None:
        self._reports, self._hosts, self._lock = reports, hosts, asyncio.Lock()

    def operations(self, guard: Guard) -> tuple[Operation, ...]:
        """Return the API operations for protection."""
        return (
            console_get(
                "/v1/protection",
                guard(self.list_runs),
                "List each node's last plan and run of kage protect or kage unprotect",
                dict[str, HostReport],
            ),
            console_post(
                "/v1/protection/plan",
                guard(self.plan),
                "Start a dry run of kage protect or kage unprotect",
                answer=HostReport,
                body=PlanBody,
            ),
            console_post(
                "/v1/protection/confirm",
                guard(self.confirm),
                "Start the command of a dry run",
                answer=HostReport,
                body=ConfirmBody,
            ),
        )

    async def list_runs(self, _request: Request) -> Response:
        """Respond with the runs of each voting node."""
        return to_json(await self._collect_runs())

    async def plan(self, request: Request) -> Response:
        """Start a dry run. The response to an invalid command also lists the invalid `fields`."""
        content = await read_body(request, MAX_HOST_BODY_BYTES)
        try:
            body = decode(content, PlanBody, _PLAN_HINT)
        except HttpError as error:
            fields = list(_find_invalid_fields(decode(content, dict[str, Any], _PLAN_HINT).get("command")))
            return to_json({"error": error.error, "hint": error.hint, "fields": fields}, 400)
        id_, user = secrets.token_hex(8), current_caller()
        return await self._start(
            body.node, StartPlan(hierarchy="any", id=id_, user=user, command=body.command)
        )

    async def confirm(self, request: Request) -> Response:
        """Start the command of a dry run."""
        body = decode(await read_body(request), ConfirmBody, 'send {"node": "NODE", "id": "…", "disks": {}}')
        confirmation = ConfirmPlan(hierarchy="any", id=body.id, user=current_caller(), disks=body.disks)
        return await self._start(body.node, confirmation)

    async def _collect_runs(self) -> dict[str, HostReport]:
        nodes = [view.name for view in self._reports.status().nodes]
        return await self._hosts.submit_all(nodes, ListRuns(hierarchy="any"))

    async def _start(self, node: str, request: StartPlan | ConfirmPlan) -> Response:
        async with self._lock:
            for name, report in (await self._collect_runs()).items():
                if any(run.state == "running" for run in report.runs):
                    error = f"{name}: another `kage protect` or `kage unprotect` is running"
                    return to_json(HostReport(error=error, hint="wait until it has ended"), 409)
            report = (await self._hosts.submit_all([node], request))[node]
        if report.error:
            return to_json(HostReport(error=f"{node}: {report.error}", hint=report.hint), 409)
        return to_json(report)


def _find_invalid_fields(command: object) -> Iterator[str]:
    if isinstance(command, dict) and command.get("verb") == "protect":
        for name, value in command.items():
            try:
                convert({"units": ["any"], name: value}, Protect)
            except msgspec.ValidationError:
                yield name
