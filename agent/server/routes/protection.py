"""HTTP endpoints with which the console has a node run `kage protect` or `kage unprotect`."""

import asyncio
import secrets
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports.run_record import Failure
from agent.api.requests.hosts import ConfirmPlan, HostReport, ListRuns, Name, Protect, StartPlan, Unprotect
from agent.api.transport.caller import current_caller
from agent.api.transport.mistakes import describe_mistake, reject_mistakes
from agent.api.transport.responses import MAX_HOST_BODY_BYTES, HttpError, decode, read_body, to_json
from agent.config.toml.spelling import trim
from agent.core.text.phrases import message
from agent.guided.hosts.service import HostService
from agent.server.openapi import Guard, Operation, console_get, console_post
from agent.server.routes.protection_fields import parse_entries
from agent.server.views.facade import Facade

_PLAN_HINT = 'send {"node": "NODE", "command": {"verb": "protect", "units": ["UNIT"]}}'


class PlanBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to start a dry run on a node."""

    node: str
    command: Protect | Unprotect
    test: bool = False  # After `kage protect`, switch the service over and back.


class ConfirmBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to apply the plan `id`. `disks` names the disk that it formats on each node."""

    node: str
    id: Name
    disks: dict[str, str] = {}


class StartReport(HostReport, frozen=True, kw_only=True):
    """The response to the start of a dry run or a command. A refusal may name the fields at fault."""

    mistakes: list[Failure] = msgspec.field(default_factory=list)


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
                answer=StartReport,
                body=PlanBody,
            ),
            console_post(
                "/v1/protection/confirm",
                guard(self.confirm),
                "Start the command of a dry run",
                answer=StartReport,
                body=ConfirmBody,
            ),
        )

    async def list_runs(self, _request: Request) -> Response:
        """Respond with the runs of each voting node."""
        return to_json(await self._collect_runs())

    async def plan(self, request: Request) -> Response:
        """Start a dry run. The response to an invalid command also names each of its mistakes."""
        content = decode(await read_body(request, MAX_HOST_BODY_BYTES), dict[str, Any], _PLAN_HINT)
        mistakes = list[Failure]()
        if isinstance(command := content.get("command"), dict) and command.get("verb") == "protect":
            content["command"], mistakes = parse_entries(command)
        if mistakes:
            return reject_mistakes(mistakes, _PLAN_HINT)
        try:
            body = decode(msgspec.json.encode(content), PlanBody, _PLAN_HINT)
        except HttpError as error:
            return to_json({"error": error.error, "hint": error.hint, "fields": []}, 400)
        id_, user = secrets.token_hex(8), current_caller()
        test = isinstance(body.command, Protect) and body.test
        plan = StartPlan(hierarchy="any", id=id_, user=user, command=body.command, test=test or msgspec.UNSET)
        return await self._start(body.node, plan)

    async def confirm(self, request: Request) -> Response:
        """Start the command of a dry run."""
        body = decode(await read_body(request), ConfirmBody, 'send {"node": "NODE", "id": "…", "disks": {}}')
        disks = {node: trim(disk) for node, disk in body.disks.items()}
        confirmation = ConfirmPlan(hierarchy="any", id=body.id, user=current_caller(), disks=disks)
        return await self._start(body.node, confirmation)

    async def _collect_runs(self) -> dict[str, HostReport]:
        nodes = [view.name for view in self._reports.status().nodes]
        return await self._hosts.submit_all(nodes, ListRuns(hierarchy="any"))

    async def _start(self, node: str, request: StartPlan | ConfirmPlan) -> Response:
        async with self._lock:
            reports = await self._collect_runs()
            for name, report in reports.items():
                if any(run.state == "running" for run in report.runs):
                    error = f"{name}: another `kage protect` or `kage unprotect` is running"
                    busy = describe_mistake("", message("mistake-busy", node=name))
                    return _refuse(error, "wait until it has ended", [busy])
            report = (await self._hosts.submit_all([node], request))[node]
        if not report.error:
            return to_json(report)
        mistakes = list[Failure]()
        if isinstance(request, ConfirmPlan) and node in reports:
            mistakes = _describe_mistyped(request, reports[node])
        return _refuse(f"{node}: {report.error}", report.hint, mistakes)


def _refuse(error: str, hint: str, mistakes: list[Failure]) -> Response:
    return to_json(StartReport(error=error, hint=hint, mistakes=mistakes), 409)


def _describe_mistyped(request: ConfirmPlan, report: HostReport) -> list[Failure]:
    # Most agents never get this request, so they need not load the module.
    from agent.guided.hosts.guided_runs import find_mistyped_disks  # noqa: PLC0415

    return [
        describe_mistake(f"disks.{node}", message("mistake-typed-disk", disk=disk))
        for run in report.runs
        if run.is_plan and run.id == request.id
        for node, disk in find_mistyped_disks(run, request.disks).items()
    ]
