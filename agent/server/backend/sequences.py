"""Runs `kage start --all` and `kage stop --all` in the agent, so that they finish without their caller.

Invariants:
- A sequence cancels its opposite on every reachable voter before it sends its first command.
- A repeated request joins the sequence that is running on this node.
- A sequence is not stored, so an agent that starts never acts on an old request.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Annotated, Literal, Protocol

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from agent.api.reports import AnswerReport, HierarchyView
from agent.api.reports.commands import SequenceReport
from agent.api.reports.pools import Order, PoolShown
from agent.api.transport.caller import current_caller, set_caller
from agent.api.transport.responses import HttpError, decode, read_body, to_json
from agent.core.effects import Severity
from agent.core.ids import HierarchyId
from agent.core.messages import BringInService, TakeOutOfService
from agent.core.text.phrases import message
from agent.server.backend.core_commands import CoreCommands, answer_report
from agent.server.backend.sequence import Sequence, StatusView
from agent.server.openapi import Operation, TimeoutWrapper, post
from agent.server.routes.instances import start_order
from agent.server.views.facade import Facade
from agent.server.views.services import Services
from agent.storage.notice_log import LoggedNotice

POLL_INTERVAL_S = 0.1
SETTLE_S = 1.0  # The time in which the last command of a cancelled sequence shows in every node's status.
MAX_SEQUENCES = 16  # The number of recent sequences whose reports stay available.
_PHRASES = {"sequence-begun", "sequence-done", "sequence-failed", "sequence-lost"}


class SequenceBackend(Protocol):
    """The parts of the API's backend that a sequence uses."""

    @property
    def reports(self) -> Facade:
        """Return the source of the cluster's status."""

    @property
    def core(self) -> CoreCommands:
        """Return the interface for commands to the core."""

    @property
    def services(self) -> Services:
        """Return the agent's services."""


class SequenceBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request body to start or stop all hierarchies and pools."""

    do: Literal["start", "stop"]
    timeout_ms: Annotated[int, msgspec.Meta(ge=0, le=2**53)] | None = None  # For each hierarchy or pool.


class Sequences:
    """The request handlers for sequences, and the task that runs the latest one."""

    def __init__(self, backend: SequenceBackend) -> None:
        self._backend, self._core, self._pools = backend, backend.core, backend.services.pools
        self._recent, self._user = deque[Sequence](maxlen=MAX_SEQUENCES), ""
        self._requested, self._polling = asyncio.Event(), asyncio.Lock()
        self._has_cancelled = False
        self._core.on_sequence(self._yield_to)

    def operations(self, with_timeout: TimeoutWrapper) -> tuple[Operation, ...]:
        """Return the API operations for sequences."""
        one, answer = "/v1/sequences/{id}", SequenceReport
        return (
            post(
                "/v1/sequences",
                with_timeout(self.begin),
                "Start or stop everything",
                answer=answer,
                body=SequenceBody,
            ),
            Operation(one, self.progress, "Get the progress of a start or stop of everything", answer),
            post(f"{one}/cancel", self.progress, "Cancel the remaining steps of a sequence", answer=answer),
        )

    async def begin(self, request: Request) -> Response:
        """Begin a sequence unless the same one is running, and respond with its report."""
        body = decode(await read_body(request), SequenceBody, 'send {"do": "start"} or {"do": "stop"}')
        order, up = await start_order(self._pools), body.do == "start"
        self._cancel_opposite(up)
        if not self._recent or self._recent[-1].is_finished:
            name = f"{body.do}-{time.time_ns()}"
            self._recent.append(Sequence(order, up=up, timeout_ms=body.timeout_ms, name=name))
            self._user = current_caller()
            self._requested.set()
        return to_json(self._recent[-1].report())

    async def progress(self, request: Request) -> Response:
        """Respond with the report of a sequence. A POST request then cancels the sequence."""
        name = request.path_params["id"]
        if (sequence := next((known for known in self._recent if known.name == name), None)) is None:
            raise HttpError(404, f'this agent knows no sequence "{name}"', "the agent may have restarted")
        report = sequence.report()
        if request.method == "POST":
            sequence.cancel("cancelled by an operator")
        return to_json(report)

    async def run(self, events: Callable[[], Iterable[LoggedNotice]] = tuple) -> None:
        """Run each requested sequence, until cancelled. First report one that `events` shows unfinished."""
        phrases = [
            phrase for event in events() if (phrase := event.notice.phrase) and phrase["id"] in _PHRASES
        ]
        if phrases and phrases[-1]["id"] == "sequence-begun":
            self._core.log(Severity.WARNING, message("sequence-lost", command=phrases[-1]["command"]))
        if self._recent and not self._requested.is_set():  # This task has failed, and is restarted.
            self._recent[-1].cancel("the agent had an internal error; see `kage logs`")
        while True:
            await self._requested.wait()
            self._requested.clear()
            sequence = self._recent[-1]
            command = f"kage {'start' if sequence.up else 'stop'} --all"
            self._core.log(Severity.INFO, message("sequence-begun", command=command))
            set_caller(self._user)
            await self._execute(sequence)
            if failed := "; ".join(f"{name}: {why}" for name, why in sequence.report().failed.items()):
                self._core.log(
                    Severity.WARNING, message("sequence-failed", command=command, why=failed[:500])
                )
            else:
                self._core.log(Severity.INFO, message("sequence-done", command=command))

    async def _execute(self, sequence: Sequence) -> None:
        has_cancelled = await self._core.announce_sequence(up=sequence.up)
        await asyncio.sleep(SETTLE_S if has_cancelled or self._has_cancelled else 0)
        self._has_cancelled = False
        while not sequence.is_finished:
            async with self._polling:
                views: list[StatusView] = [
                    *self._backend.reports.status().hierarchies,
                    *await self._pools.show(),
                ]
                order = await start_order(self._pools) if sequence.needs_order(views) else None
                for view in sequence.advance(views, order):
                    sequence.record(view.name, await self._send(view, up=sequence.up))
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _send(self, view: StatusView, *, up: bool) -> AnswerReport:
        if isinstance(view, PoolShown):
            order = Order(
                pool=view.name, do="start" if up else "stop", with_all=not up, user=current_caller()
            )
            return answer_report(await self._pools.execute(order))
        if up:
            return await self._core.command(BringInService(hierarchy=HierarchyId(view.name)))
        return await take_out_of_service(self._backend, view, with_all=True)

    def _cancel_opposite(self, up: bool) -> bool:
        if not self._recent or self._recent[-1].is_finished or self._recent[-1].up is up:
            return False
        self._recent[-1].cancel(f"superseded by `kage {'start' if up else 'stop'} --all`")
        self._has_cancelled = True
        return True

    async def _yield_to(self, up: bool) -> bool:
        """Cancel the opposite of a peer's sequence, wait for its last command, and return whether it ran."""
        if not self._cancel_opposite(up):
            return False
        async with self._polling:
            return True


async def take_out_of_service(
    backend: SequenceBackend, hierarchy: HierarchyView, *, with_all: bool
) -> AnswerReport:
    """Stop a hierarchy. With `with_all`, first record that `kage start --all` is to start it again."""
    if with_all and not hierarchy.held:
        # Without quorum there is no election, so the stop itself starts a new term.
        is_new_term = hierarchy.owner is None and hierarchy.authority is None
        term = hierarchy.term + is_new_term  # The term that the hierarchy will have once it has stopped.
        order = Order(pool=hierarchy.name, do="hierarchy-out", term=term, user=current_caller())
        recorded = answer_report(await backend.services.pools.execute(order))
        if not recorded.accepted:
            hint = f"to stop only this hierarchy, run: kage stop {hierarchy.name} --hierarchy"
            return AnswerReport(accepted=False, text=f"{recorded.text}; {hint}")
    return await backend.core.command(TakeOutOfService(hierarchy=HierarchyId(hierarchy.name)))
