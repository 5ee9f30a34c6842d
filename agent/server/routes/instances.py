"""HTTP endpoints for managed pools, whose instances the cluster starts and stops."""

from typing import Literal

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports.balancers import BALANCERS
from agent.api.reports.pools import Order, PoolShown
from agent.api.transport.caller import current_caller, wants_output
from agent.api.transport.responses import HttpError, command_response, decode, read_body, to_json
from agent.plan.pools.start_order import Together
from agent.pools.coordinator import Coordinator
from agent.pools.worker import PoolWorker
from agent.server.backend.core_commands import answer_report
from agent.server.openapi import Operation, TimeoutWrapper, console_get, console_post
from agent.server.views.output import reveal_pool

MAX_DURATION_S = 366 * 86_400.0


class OrderBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body of an operator command for a managed pool."""

    do: Literal["start", "stop", "mode", "roll", "end-roll"]
    node: str | None = None  # Restricts the command to the instance on this node.
    mode: Literal["automatic", "supervised", "manual"] | None = None
    for_s: float | None = None  # Duration of the override. None means until the next command.
    program: str = ""  # For a rolling change: the program to run while each instance is stopped.
    settle_s: float = 60.0
    with_all: bool = False  # The stop is part of a cluster-wide stop.


async def start_order(pools: Coordinator | PoolWorker) -> list[Together]:
    """Return the order of a cluster-wide start or stop. Raise `HttpError` on a worker."""
    try:
        return await pools.start_order(BALANCERS)
    except LookupError as error:
        raise HttpError(409, str(error), "to see the pools from a worker node, run `kage pools`") from None


class InstanceEndpoints:
    """Request handlers for managed pools (`/v1/instances`) and the start order (`/v1/together`)."""

    def __init__(self, pools: Coordinator | PoolWorker, *, privileged: bool) -> None:
        self._pools, self._privileged = (
            pools,
            privileged,
        )  # Only a privileged caller may supply a program to run.

    def operations(self, with_timeout: TimeoutWrapper) -> tuple[Operation, ...]:
        """Return the API operations for managed pools."""
        return (
            console_get(
                "/v1/instances",
                with_timeout(self.list_pools),
                "List the managed pools and their instances",
                list[PoolShown],
            ),
            console_get(
                "/v1/together",
                with_timeout(self.start_order),
                "Get the start and stop order of all hierarchies and pools",
                list[Together],
            ),
            console_post(
                "/v1/instances/{name}",
                with_timeout(self.run_command),
                "Start, stop or roll the instances of a pool, or set its mode",
                body=OrderBody,
            ),
        )

    async def list_pools(self, request: Request) -> Response:
        """Respond with the status of every managed pool."""
        pools = await self._pools.show()
        return to_json(list(map(reveal_pool, pools)) if wants_output(request) else pools)

    async def start_order(self, _request: Request) -> Response:
        """Respond with the order in which a cluster-wide start or stop processes hierarchies and pools."""
        return to_json(await start_order(self._pools))

    async def run_command(self, request: Request) -> Response:
        """Validate an operator's command for a managed pool, and pass it to the pool coordinator."""
        body = decode(await read_body(request), OrderBody, 'send {"do": "start"} or {"do": "stop"}')
        if body.for_s is not None and not 0 < body.for_s <= MAX_DURATION_S:
            raise HttpError(
                400,
                "the duration (for_s) must be positive and at most one year",
                "omit for_s to keep the setting until the next command",
            )
        if not 0 <= body.settle_s <= MAX_DURATION_S:
            raise HttpError(
                400,
                "the settling time (settle_s) must be between 0 and one year",
                "the default is 60 seconds",
            )
        if (body.do == "mode") is (body.mode is None):
            raise HttpError(
                400,
                'the field "mode" is required if "do" is "mode", and not allowed otherwise',
                'send {"do": "mode", "mode": "manual"}',
            )
        if body.program and not self._privileged:
            raise HttpError(
                403,
                "the web console is not allowed to run a program in a rolling change",
                "use `kage pool roll --run` on a node",
            )
        name = request.path_params["name"]
        order = Order(pool=name, user=current_caller(), **msgspec.structs.asdict(body))
        return command_response(answer_report(await self._pools.execute(order)))
