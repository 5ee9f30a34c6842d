"""HTTP endpoints to read, reload, preview and apply the cluster configuration."""

import asyncio
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Literal

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import ChangeReport, ConfigReport, ConfigText, PlanReport
from agent.api.reports.configuration import APPLIED_WITHIN_S, RefusalView
from agent.api.reports.plans import InterruptionView
from agent.api.requests.overrides import OVERRIDES
from agent.api.transport.caller import current_caller
from agent.api.transport.responses import (
    MAX_CONFIG_BODY_BYTES,
    HttpError,
    command_response,
    decode,
    read_body,
    to_json,
)
from agent.config.load import MAX_BYTES
from agent.core.ids import NodeId
from agent.core.text.phrases import Text
from agent.reconfig.apply import ConfigCoordinator, check_size
from agent.reconfig.progress import ChangeResult, reasons_in
from agent.reconfig.reload import Reloader
from agent.runtime.request_status import Status
from agent.runtime.result import Rejection, Result
from agent.server.backend.core_commands import answer_report
from agent.server.openapi import Guard, Operation, TimeoutWrapper, console_get, console_post, post
from agent.server.views.facade import Facade

BODY_TIMEOUT_S = 10.0  # the time that a client gets to send a configuration
RELOAD = "reload"  # the id of this node's latest reload
LATEST = "latest"  # stands for the id of the latest cluster-wide change

_QUERY = ("allow",)
_VERSION_ID = re.compile(r"[0-9]{1,9}-[0-9a-f]{12}")
_OUTCOMES: dict[Status, Literal["applied", "rejected", "pending"]] = {
    Status.DONE: "applied",
    Status.REJECTED: "rejected",
    Status.PENDING: "pending",
}


class ApplyOptions(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The fields that the request bodies of all cluster-wide changes share."""

    dry_run: bool = False
    # If set, the request is rejected unless the active configuration's text has this digest.
    instead_of: str = ""
    overwrite: bool = False  # Discard versions that other nodes have and this node lacks.
    lose_quorum: bool = False  # Apply the configuration even if the cluster would lose quorum.
    # The time after which to respond if the change is still pending.
    timeout_ms: Annotated[int, msgspec.Meta(ge=0)] | None = None


class Applied(ApplyOptions, kw_only=True):
    """The request body to apply a configuration to all nodes."""

    text: str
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
            post(
                "/v1/config/reload",
                with_timeout(self.reload),
                "Reload this node's configuration file",
                answer=ChangeReport,
                query=_QUERY,
            ),
            post(
                "/v1/config/preview",
                self.preview,
                "Preview the changes that a reload would make",
                query=_QUERY,
            ),
            console_post(
                "/v1/config/apply",
                guard(self.apply),
                "Apply a configuration to all nodes",
                answer=ChangeReport,
                body=Applied,
                query=_QUERY,
            ),
            console_get(
                "/v1/config/changes/{change}",
                guard(with_timeout(self.change)),
                "Get the current result of a configuration change",
                ChangeReport,
            ),
            console_post(
                "/v1/config/plan",
                guard(self.plan),
                "Predict how applying a configuration would affect the services",
                answer=PlanReport,
                body=PlannedText,
                query=(*_QUERY, "instead_of"),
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

    async def reload(self, request: Request) -> Response:
        """Reload this node's configuration file and respond with the result."""
        result = await self._reloader.reload(allow=read_overrides(request))
        return command_response(self._reload_report(result))

    async def preview(self, request: Request) -> Response:
        """Respond with the changes that reloading this node's configuration file would make."""
        async with asyncio.timeout(APPLIED_WITHIN_S):
            result = await self._reloader.preview(allow=read_overrides(request))
            result = _with_interruptions(result, await self._forecast_interruptions(result, None) or [])
        return command_response(answer_report(result))

    async def apply(self, request: Request) -> Response:
        """Activate the configuration in the request body on all nodes or on none (two-phase commit)."""
        body = await read_config_body(request)
        params = decode(body, Applied, 'send {"text": "…"}; add "dry_run": true to only preview the changes')
        return await self.apply_text(params, read_overrides(request))

    async def apply_text(self, params: Applied, allow: Sequence[str]) -> Response:
        """Apply a configuration with the overrides `allow`, and respond with the result."""
        if too_large := check_size(params.text):  # The forecast would parse the whole text.
            return reject_change(too_large.message)
        async with asyncio.timeout(APPLIED_WITHIN_S):
            forecast = await self._reports.forecast_votes(params.text, params.name)
            if forecast.quorum_loss and not params.lose_quorum:
                advice = "Bring the missing voters back first, or add --force to continue anyway"
                return reject_change(f"{forecast.quorum_loss}. {advice}.")
            result = await self._coordinator.apply(
                params.text,
                dry_run=params.dry_run,
                base_digest=params.instead_of,
                name=params.name,
                user=current_caller(),
                overwrite=params.overwrite,
                allow=allow,
                timeout_s=None if params.timeout_ms is None else params.timeout_ms / 1_000,
            )
            interruptions = None
            if params.dry_run:
                interruptions = await self._forecast_interruptions(result, params.text, params.name)
        if result.accepted:
            warnings = (*result.warnings, *forecast.remarks, *filter(None, [forecast.quorum_loss]))
            result = replace(result, warnings=warnings)
        report = _change_report(_with_interruptions(result, interruptions or []), dry_run=params.dry_run)
        return command_response(msgspec.structs.replace(report, interruptions=interruptions))

    async def _forecast_interruptions(
        self, dry_run: Result, text: str | None, name: str = ""
    ) -> list[InterruptionView] | None:
        """Return the effects on clients of a change, or None if its dry run has rejected it."""
        if not dry_run.accepted:
            return None
        try:
            return await self._reports.forecast_interruptions(text, name)
        except LookupError as error:
            raise HttpError(409, str(error), "repeat the dry run") from None

    async def change(self, request: Request) -> Response:
        """Respond with the current result of the change named in the request path."""
        change = request.path_params["change"]
        if change == RELOAD and (reloaded := self._reloader.reload_result()) is not None:
            return to_json(self._reload_report(reloaded))
        if change == LATEST or _VERSION_ID.fullmatch(change):
            result = await self._coordinator.progress("" if change == LATEST else change)
            if result is not None:
                return to_json(_change_report(result))
        raise HttpError(
            404,
            f'this agent knows no configuration change "{change[:40]}"',
            "`kage config history` shows which configuration is active",
        )

    def _reload_report(self, result: Result) -> ChangeReport:
        timeout_s = self._reloader.timeout_s if result.status is Status.PENDING else 0.0
        return _change_report(
            ChangeResult(result.status, result.message, result.warnings, change=RELOAD, timeout_s=timeout_s)
        )

    async def plan(self, request: Request) -> Response:
        """Predict how applying the configuration in the request body would affect the services."""
        body = await read_config_body(request)
        params = decode(body, PlannedText, 'send {"text": "…"}')
        if len(params.text.encode()) > MAX_BYTES:
            raise HttpError(413, f"the configuration exceeds the limit of {MAX_BYTES >> 20} MiB")
        base_digest = request.query_params.get("instead_of", "")
        return await self.plan_text(params, read_overrides(request), base_digest)

    async def plan_text(self, params: PlannedText, allow: Sequence[str], base_digest: str = "") -> Response:
        """Respond with the plan of a change, which is refused if `base_digest` is outdated."""
        try:
            async with asyncio.timeout(APPLIED_WITHIN_S):
                return to_json(
                    await self._reports.plan_config(
                        params.text, params.name, allow=allow, base_digest=base_digest
                    )
                )
        except LookupError as error:
            raise HttpError(504, str(error), "run `kage node list` to see the state of each node") from None

    async def node_config(self, request: Request) -> Response:
        """Respond with the active configuration of the node named in the request path."""
        node = NodeId(request.path_params["node"])
        result = await self._coordinator.fetch_text(node)
        if isinstance(result, Rejection):
            raise HttpError(404, str(result), "run `kage status` to list the nodes")
        return to_json(ConfigText(node=node, text=result))


async def read_config_body(request: Request) -> bytes:
    """Read a request body that contains a configuration. Raise `HttpError` if the client is too slow."""
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            return await read_body(request, MAX_CONFIG_BODY_BYTES)
    except TimeoutError:
        error = f"the request body did not arrive within {BODY_TIMEOUT_S:g} s, so nothing was changed"
        raise HttpError(408, error, "send the request again") from None


def read_overrides(request: Request) -> list[str]:
    """Return the values of the query parameter `allow`. Raise `HttpError` if one is unknown."""
    overrides = request.query_params.getlist("allow")
    if unknown := [name for name in overrides if name not in OVERRIDES]:
        error = f'invalid query parameter allow: "{unknown[0][:40]}" is not an override'
        raise HttpError(400, error, f"use {' or '.join(OVERRIDES)}, and repeat the parameter for several")
    return overrides


def reject_change(reason: Text) -> Response:
    """Return the response to a change that is rejected before any node has been asked."""
    return command_response(_change_report(ChangeResult(Status.REJECTED, reason)))


def _with_interruptions[R: Result](result: R, interruptions: Sequence[InterruptionView]) -> R:
    """Add the effects on clients to the warnings of a dry run."""
    return replace(result, warnings=(*result.warnings, *(view.text for view in interruptions)))


def _change_report(result: ChangeResult, *, dry_run: bool = False) -> ChangeReport:
    return ChangeReport(
        accepted=result.accepted,
        text=result.all_text,
        outcome=None if dry_run and result.accepted else _OUTCOMES[result.status],
        change=result.change,
        nodes={node: state.value for node, state in result.states.items()},
        timeout_ms=round(1_000 * result.timeout_s),
        notes=Result(result.status, result.notes, result.warnings).all_text.strip().splitlines(),
        refusals=[
            RefusalView(node=node, text=text, tag=tag, code=code)
            for node, response in result.refusals.items()
            for text, tag, code in reasons_in(response)
        ],
        taken_addresses=list(result.taken_addresses) or None,
    )
