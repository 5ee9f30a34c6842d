"""Pools that the cluster runs, over HTTP."""

from __future__ import annotations

from typing import Literal

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports.balancers import BALANCERS
from agent.api.routes.core_commands import answer_report
from agent.api.routes.openapi import Operation, Within, console_get, console_post
from agent.api.transport.caller import asker
from agent.api.transport.responses import HttpError, decode, read_body, to_answer, to_json
from agent.pools.reports import Order, PoolShown
from agent.pools.start_order import Together
from agent.services.pools.coordinator import Coordinator
from agent.services.pools.worker import WorkerDuty

LONGEST_S = 366 * 86_400.0


class OrderBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of an operator's word."""

    do: Literal["start", "stop", "mode", "roll", "end-roll"]
    node: str | None = None  # one instance alone
    mode: Literal["automatic", "supervised", "manual"] | None = None
    for_s: float | None = None  # None: until the next one
    program: str = ""  # of a rolling change
    settle_s: float = 60.0
    with_all: bool = False  # it stops as everything does


class InstanceEndpoints:
    """One method for each route."""

    def __init__(self, pools: Coordinator | WorkerDuty, *, believed: bool) -> None:
        self._pools, self._believed = pools, believed  # whoever asks, with a program to run

    def operations(self, within: Within) -> tuple[Operation, ...]:
        """Return the operations of this module."""
        return (
            console_get("/v1/instances", within(self.all), "pools that the cluster runs", list[PoolShown]),
            console_get(
                "/v1/together", within(self.together), "the order of starts and stops", list[Together]
            ),
            console_post(
                "/v1/instances/{name}", within(self.order), "start or stop instances", body=OrderBody
            ),
        )

    async def all(self, _request: Request) -> Response:
        """Every pool."""
        return to_json(await self._pools.show())

    async def together(self, _request: Request) -> Response:
        """Every hierarchy and pool."""
        try:
            return to_json(await self._pools.together(BALANCERS))
        except LookupError as error:
            raise HttpError(409, str(error), "`kage pools` works here, too") from None

    async def order(self, request: Request) -> Response:
        """Start, stop, or say who decides."""
        said = decode(await read_body(request), OrderBody, 'send {"do": "start"} or {"do": "stop"}')
        if said.for_s is not None and not 0 < said.for_s <= LONGEST_S:
            raise HttpError(400, "that lasts a year at most", "without for_s it lasts until the next command")
        if not 0 <= said.settle_s <= LONGEST_S:
            raise HttpError(400, "settle_s is from 0 to a year", "a minute is usual")
        if (said.do == "mode") is (said.mode is None):
            raise HttpError(
                400, "`mode` belongs to a change of mode", 'send {"do": "mode", "mode": "manual"}'
            )
        if said.program and not self._believed:
            raise HttpError(403, "the console may not run a program", "kage pool roll --run, on a node")
        name = request.path_params["name"]
        order = Order(pool=name, user=asker(), **msgspec.structs.asdict(said))
        return to_answer(answer_report(await self._pools.order(order)))
