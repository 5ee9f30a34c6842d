"""HTTP endpoint for maintenance mode.

`agent.core.policy.planned.maintenance` defines the effects of that mode.
"""

import time
from dataclasses import replace
from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.lookup import find_hierarchy, unknown_maintenance_target_message
from agent.api.reports import AnswerReport, StatusReport
from agent.api.reports.pools import Order
from agent.api.transport.caller import current_caller
from agent.api.transport.responses import HttpError, command_response, decode, read_body
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Maintain, Maintenance, shorten_reason
from agent.moves.move_checks import MoveCause
from agent.moves.planned_moves import PlannedMove
from agent.pools.commands import DEFAULT_MAINTENANCE_MS, MAINTENANCE
from agent.pools.coordinator import Coordinator
from agent.pools.worker import PoolWorker
from agent.server.backend.core_commands import CoreCommands, answer_report
from agent.server.openapi import Operation, TimeoutWrapper, console_post
from agent.server.views.facade import Facade

MAX_DURATION_MS = 366 * 86_400_000


class MaintenanceBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to start, change or end maintenance mode."""

    # A hierarchy, a resource tag, a managed pool, a node or a worker. None means all hierarchies and, when
    # ending maintenance, everything else as well.
    name: str | None = None
    for_ms: int | None = 0  # 0 ends maintenance. None keeps the current expiry time, or defaults to 4 hours.
    why: str = ""
    stop: bool = False  # Keep the hierarchy out of service during the maintenance.
    move: bool = False  # Move the node's hierarchies to other nodes.
    cancel_move: bool = False  # Withdraw an earlier `move`, but keep the node in maintenance.


class MaintenanceEndpoints:
    """Request handler for maintenance mode (`/v1/maintenance`)."""

    def __init__(
        self, reports: Facade, core: CoreCommands, pools: Coordinator | PoolWorker, *, privileged: bool
    ) -> None:
        self._reports, self._core, self._pools = reports, core, pools
        self._privileged = privileged  # The callers are root, so they may also stop services.

    def operations(self, with_timeout: TimeoutWrapper) -> tuple[Operation, ...]:
        """Return the API operation for maintenance mode."""
        return (
            console_post(
                "/v1/maintenance",
                with_timeout(self.change),
                "Start, change or end maintenance mode",
                body=MaintenanceBody,
            ),
        )

    async def change(self, request: Request) -> Response:
        """Start, change or end maintenance mode for whatever the request selects."""
        body = decode(await read_body(request), MaintenanceBody, 'send {"name": "NAME", "for_ms": 3600000}')
        if not 0 <= (body.for_ms or 0) <= MAX_DURATION_MS:
            raise HttpError(
                400,
                "the maintenance duration must be between 0 and one year",
                "choose a duration of at most one year; you can extend the maintenance later",
            )
        if body.stop and not self._privileged:
            raise HttpError(
                403,
                "the web console is not allowed to stop services for maintenance",
                "use `kage maintenance on NAME --stop` on a node",
            )
        status = self._reports.status()
        _check_options(status, body)
        orders = await self._pool_orders(status, body)
        moves = body.move and body.for_ms != 0 and not orders
        move = PlannedMove(node=NodeId(body.name or ""))
        if moves and (reason := (await self._core.check(MoveCause.MAINTENANCE_COMMAND, move)).reason):
            text = f"{reason}. Nothing was changed. Fix the problem first, or use `kage switchover --force`"
            return command_response(AnswerReport(accepted=False, text=text))
        ends_others = body.name is None and any(
            view.maintenance for views in (status.nodes, status.hierarchies) for view in views
        )
        records = _maintenance_records(status, body) if ends_others or not orders else []
        results = [await self._core.command(Maintain(word=record)) for record in records]
        results += [answer_report(await self._pools.execute(order)) for order in orders]
        texts = dict.fromkeys(result.text for result in results)
        return command_response(
            AnswerReport(
                accepted=all(result.accepted for result in results),
                text="; ".join(texts),
                timed_out=any(result.timed_out is True for result in results) or msgspec.UNSET,
            )
        )

    async def _pool_orders(self, status: StatusReport, body: MaintenanceBody) -> list[Order]:
        """Return a command for each managed pool or worker that the request selects.

        On a worker, the name of a pool selects only the local instance, which is a hierarchy there.
        """
        if not status.workers:
            return []
        pools = [name for name in status.pools if name == body.name]
        workers = [name for name in status.workers if name == body.name]
        if body.name is None and body.for_ms == 0:
            shown = await self._pools.show()
            pools = [pool.name for pool in shown if pool.maintenance]
            workers = sorted({view.node for pool in shown for view in pool.instances if view.in_maintenance})
        order = partial(
            Order,
            do=MAINTENANCE,
            for_s=body.for_ms and body.for_ms / 1_000,
            why=body.why,
            vacate=body.stop or body.move,
            user=current_caller(),
        )
        return [*(order(pool=name) for name in pools), *(order(pool="", node=name) for name in workers)]


def _check_options(status: StatusReport, body: MaintenanceBody) -> None:
    """Raise `HttpError` if the request's options do not apply to the name that it selects."""
    is_node = body.name in {*status.workers, *(view.name for view in status.nodes)}
    if is_node and body.stop:
        hint = (
            "`kage maintenance on NAME --stop` stops a hierarchy; for a node, "
            "use --move to move its services to other nodes"
        )
        raise HttpError(400, f"the stop option applies only to hierarchies, but {body.name} is a node", hint)
    # `_maintenance_records` rejects an unknown name, and suggests a similar one.
    is_service = body.name is None or body.name in status.pools or find_hierarchy(status, body.name)
    if body.move and is_service and not is_node:
        hint = "to move a hierarchy, run: kage switchover NAME --node NODE"
        raise HttpError(400, "the move option applies only to the maintenance of a node", hint)


def _maintenance_records(status: StatusReport, body: MaintenanceBody) -> list[Maintenance]:
    """Return a maintenance record for each node or hierarchy that the request selects.

    Raise `HttpError` if the name is unknown.
    """
    if any(view.name == body.name for view in status.nodes):
        return [_maintenance_record(status, body, node=body.name)]
    if body.name is None and not status.hierarchies:
        raise HttpError(
            400, "no hierarchies are configured", "run `kage check` to inspect the configuration file"
        )
    if body.name is None and body.for_ms == 0:
        nodes = [view.name for view in status.nodes if view.maintenance is not None]
        names = [view.name for view in status.hierarchies if view.maintenance is not None]
        if nodes or names:
            return [
                *(_maintenance_record(status, body, node=node) for node in nodes),
                *(_maintenance_record(status, body, hierarchy=name) for name in names),
            ]
    if body.name is None:
        names = [view.name for view in status.hierarchies]
    elif (hierarchy := find_hierarchy(status, body.name)) is not None:
        names = [hierarchy.name]
    else:
        raise HttpError(
            404,
            unknown_maintenance_target_message(status, body.name),
            "run `kage status` to list the nodes, hierarchies and resource tags"
            + (", and `kage pools` to list the pools and workers" if status.workers else ""),
        )
    return [_maintenance_record(status, body, hierarchy=name) for name in names]


def _maintenance_record(
    status: StatusReport, body: MaintenanceBody, *, hierarchy: str | None = None, node: str | None = None
) -> Maintenance:
    """Build the maintenance record for one node or hierarchy.

    If it is already in maintenance, options that the request omits keep their current values.
    """
    now_ms = round(time.time() * 1_000)
    record = Maintenance(
        hierarchy=HierarchyId(hierarchy) if hierarchy is not None else None,
        node=NodeId(node) if node is not None else None,
        since_ms=now_ms,
        until_ms=0 if body.for_ms == 0 else now_ms + (body.for_ms or DEFAULT_MAINTENANCE_MS),
        why=shorten_reason(body.why),
        stops=body.stop,
        moves=body.move,
    )
    views = status.nodes if hierarchy is None else status.hierarchies
    current = next((view.maintenance for view in views if view.name == (hierarchy or node)), None)
    if current is None or body.for_ms == 0:
        return record
    return replace(
        record,
        until_ms=round(current.until_time * 1_000) if body.for_ms is None else record.until_ms,
        why=record.why or current.why,
        stops=record.stops or current.stops,
        moves=record.moves or (current.moves and not body.cancel_move),
    )
