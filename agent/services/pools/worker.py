"""The worker's side of pools: reports its status to the planner node and runs the assigned instances.

Invariants:
- If no planner is available, the instances stay in their current state.
- Only an assignment starts or stops an instance, and an assignment older than the last one is ignored.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Mapping
from contextlib import suppress
from typing import Any, TypeVar

import psutil

from agent.comm.rpc import Method, PeerUnavailableError, UnreadableReplyError
from agent.core.enums import Phase
from agent.core.ids import NodeId
from agent.core.messages import BringInService, TakeOutOfService
from agent.core.phrases import say
from agent.executor.usage import Consumption
from agent.pools.model import InstanceState
from agent.pools.reports import Order, PoolShown, Watched
from agent.pools.start_order import Together
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.runtime.view import LocalHierarchy
from agent.services.health_policies import figures_here
from agent.services.pools.cpu_usage import Usage
from agent.services.pools.hooks import Errands, RunProgram
from agent.services.pools.messages import ORDER, POLL, REPORT, SHOW, Assignment, WorkerReport

REPORTS = 2  # The number of reports per `dead_after` period.
MIB = 1 << 20
AGAIN_S = 5.0  # The minimum interval between two attempts at the same operation.
# For this long, the worker asks the planner not to resend a configuration that it rejected.
REFUSED_FOR_S = 60.0
TRIAL_S = 900.0  # An instance failure this soon after a configuration change is attributed to that change.
ANSWER_S = 3.0  # The timeout, per voting node, for forwarding an operator's request.
_STATES = {
    Phase.PROBING: InstanceState.UNKNOWN,
    Phase.STARTING: InstanceState.STARTING,
    Phase.RUNNING: InstanceState.UP,
    Phase.STOPPING: InstanceState.STOPPING,
    Phase.STUCK: InstanceState.FAILED,
}

Request = TypeVar("Request")
Response = TypeVar("Response")

_log = logging.getLogger(__name__)


class WorkerDuty:
    """The pool service on a worker, which sends status reports to the planner and applies its assignments."""

    def __init__(
        self,
        context: ServiceContext,
        *,
        activate: Callable[[str], Awaitable[Result]],
        run_program: RunProgram,
        consumption: Consumption,
        usage: Usage,
        zone: str = "",
    ) -> None:
        """Register the handler for the planner's polls.

        `activate` makes a configuration text the active configuration of this node.
        """
        self._context, self._activate, self._zone = context, activate, zone
        self._consumption, self._usage = consumption, usage
        self._asks: NodeId | None = None  # The last known planner.
        self._number = 0  # The version of the newest assignment that was applied.
        self._refused = ""
        self._errands = Errands(context, run_program)
        self._states: dict[str, InstanceState] = {}  # The most recently reported state, by pool.
        self._starting = dict[str, float]()  # The time at which each starting instance was first seen.
        self._starts_ms = dict[str, int]()  # The duration of the most recent start, by pool.
        self._failed_with: dict[str, str] = {}  # The configuration digest at the failure, by pool.
        self._taken_up_at = float("-inf")
        # The latest task and start time of each operation. These tasks outlive a failure of `run`.
        self._begun: dict[str, tuple[asyncio.Task[object], float]] = {}
        self._failure: BaseException | None = None  # An operation's exception, until `run` raises it.
        self._again_at = 0.0  # The time from which a rejected configuration may be sent again.
        self._called = asyncio.Event()  # Set to send the next report immediately.
        context.rpc.register(POLL, self._tell)

    async def run(self) -> None:
        """Send status reports to the planner and apply its assignments, until cancelled.

        Cancellation also cancels the assigned operations. An exception does not, so restarting this task
        interrupts neither a configuration change nor the update program of a rolling change.
        """
        try:
            while True:
                self._called.clear()
                failure, self._failure = self._failure, None
                if failure is not None:
                    raise failure
                await self._report()
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._every_s):
                        await self._called.wait()
        except asyncio.CancelledError:
            tasks = [task for task, _ in self._begun.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            raise

    @property
    def _every_s(self) -> float:
        return self._context.config.cluster.heartbeat.dead_after_ms / 1_000 / REPORTS

    def open(self) -> tuple[()]:
        """Return no approval tasks, because only the planner node creates them for pools."""
        return ()

    async def show(self) -> list[PoolShown]:
        """Return the status of every pool from a voting node, or an empty list if none responds."""
        try:
            return await self._ask(SHOW, None)
        except PeerUnavailableError:
            return []

    def watched(self) -> Watched:
        """Return an empty monitoring report, because only the planner node monitors pools."""
        return Watched()

    async def together(self, _balancers: Collection[str]) -> list[Together]:
        """Raise LookupError, because only voting nodes know the start order of hierarchies and pools."""
        raise LookupError(
            f"{self._context.me} is a worker node. "
            f"Run this command on {' or '.join(self._context.config.guests)}."
        )

    async def order(self, order: Order) -> Result:
        """Forward an operator's pool command to the planner node and return the result."""
        try:
            return await self._ask(ORDER, order)
        except PeerUnavailableError as error:
            return Result.rejected(say("planner-unreachable", why=str(error)))

    async def _ask(self, method: Method[Request, Response], request: Request) -> Response:
        """Call `method` on each voting node, starting with the planner, and return the first response.

        Raise PeerUnavailableError if no voting node responds, or if a response cannot be decoded.
        """
        last_error = PeerUnavailableError("no voting node responded")
        for voter in self._in_turn():
            try:
                return await self._context.rpc.call(voter, method, request, timeout_s=ANSWER_S)
            except UnreadableReplyError:
                raise  # This voter has executed the request, so it must not be sent to another one.
            except PeerUnavailableError as error:
                last_error = error
        raise last_error

    async def _tell(self, _request: None) -> WorkerReport:
        """Return this worker's status for a poll from the planner, and trigger an immediate report.

        The planner polls a worker if a report is overdue or a new assignment is waiting.
        """
        self._called.set()
        return self._how_it_is()

    async def _report(self) -> None:
        """Send a status report to the planner and apply the assignment in the response.

        If the last known planner does not respond or redirects, try the other voting nodes.
        """
        report = self._how_it_is()
        for voter in self._in_turn():
            try:
                assignment = await self._context.rpc.call(voter, REPORT, report, timeout_s=self._every_s)
            except UnreadableReplyError as error:
                _log.warning("Cannot decode the pool assignment from %s: %s", voter, error)
                continue
            except PeerUnavailableError:
                continue
            if assignment.runs is not None:
                self._asks = voter
                self._carry_out(assignment)
                return
            if assignment.ask == voter:
                return  # This voter is about to start planning, and now has this worker's status.
            if assignment.ask in self._context.config.guests:
                self._asks = NodeId(assignment.ask)

    def _in_turn(self) -> Iterator[NodeId]:
        """Yield each voting node once, preferring the last known planner, which may change between yields."""
        tried = set[NodeId]()
        voters = [*self._context.config.guests]
        while remaining := [node for node in voters if node not in tried]:
            voter = self._asks if self._asks in remaining else remaining[0]
            tried.add(voter)
            yield voter

    def _how_it_is(self) -> WorkerReport:
        hierarchies = self._context.cluster.local_hierarchies()
        states: dict[str, InstanceState] = {
            name: state_of(hierarchy) for name, hierarchy in hierarchies.items()
        }
        self._note_starts(states)
        self._note_failures(states)
        samples = list(figures_here(self._context, self._consumption))
        used_s = {name: self._consumption.cpu_s(hierarchy.spec) for name, hierarchy in hierarchies.items()}
        self._usage.take({name: seconds for name, seconds in used_s.items() if seconds is not None})
        return WorkerReport(
            node=self._context.me,
            digest=self._context.config.digest,
            number=self._number,
            refused=self._refused if self._context.clock.monotonic() < self._again_at else "",
            cpu=self._usage.cpu,
            shares=self._usage.shares,
            memory_free_mib=psutil.virtual_memory().available // MIB,
            zone=self._zone,
            resting=self._context.cluster.node_maintenance(self._context.me) is not None,
            ages_ms={
                subject.name: metrics.age_ms for subject, metrics in samples if metrics.age_ms is not None
            },
            memory={
                subject.name: metrics.memory for subject, metrics in samples if metrics.memory is not None
            },
            answers_ms={
                subject.name: metrics.answer_ms
                for subject, metrics in samples
                if metrics.answer_ms is not None
            },
            starts_ms=self._starts_ms,
            ran=self._errands.ran,
            instances={name: state.value for name, state in self._states.items()},
            failed_with=self._failed_with,
            why={name: hierarchy.failure for name, hierarchy in hierarchies.items() if hierarchy.failure},
        )

    def _note_starts(self, states: Mapping[str, InstanceState]) -> None:
        """Measure how long each instance takes to start.

        States are sampled once per report, so a start that is faster than the report interval may be missed.
        """
        for name, state in states.items():
            if state is InstanceState.STARTING:
                self._starting.setdefault(name, self._context.clock.monotonic())
            elif (since := self._starting.pop(name, None)) is not None and state is InstanceState.UP:
                self._starts_ms[name] = round((self._context.clock.monotonic() - since) * 1_000)

    def _note_failures(self, states: dict[str, InstanceState]) -> None:
        """Store `states`, and record instances that fail within `PROBATION_S` of a configuration change.

        A failure that began before the change, or long after it, is not attributed to the change.
        """
        is_new = self._context.clock.monotonic() - self._taken_up_at < TRIAL_S
        for name, state in states.items():
            if state is InstanceState.UP:
                self._failed_with.pop(name, None)
            elif is_new and state is InstanceState.FAILED and self._states.get(name) is not state:
                self._failed_with[name] = self._context.config.digest
        self._states = states

    def _carry_out(self, orders: Assignment) -> None:
        """Start the operations that an assignment requires in the background, unless it is stale."""
        if orders.number < self._number or orders.runs is None:
            return
        self._number = orders.number
        if orders.config is not None:
            self._begin("configuration", self._take_up(orders.config, orders.digest))
        for hook in orders.errands:
            result = self._errands.ran.get(hook.pool)
            # The planner repeats a hook until it has the result.
            if result is None or result.roll != hook.roll:
                self._begin(f"roll {hook.pool}", self._errands.run(hook))
        for name, hierarchy in self._context.cluster.local_hierarchies().items():
            if hierarchy.phase is Phase.PROBING:
                continue  # The instance may already be running, so wait for the probe's result.
            wanted, held = name in orders.runs, hierarchy.held
            if wanted and held:
                start = BringInService(hierarchy=name, node=self._context.me)
                self._begin(f"start {name}", self._context.submit(start))
            elif not wanted and not held and hierarchy.phase is not Phase.STOPPING:
                self._begin(f"stop {name}", self._context.submit(TakeOutOfService(hierarchy=name)))

    def _begin(self, what: str, work: Coroutine[Any, Any, object]) -> None:
        """Run `work` in a task, unless that operation is running or started within `RETRY_INTERVAL_S`."""
        now = self._context.clock.monotonic()
        task, since = self._begun.get(what, (None, float("-inf")))
        if (task is not None and not task.done()) or now - since < AGAIN_S:
            work.close()
            return
        task = asyncio.create_task(work, name=what)
        task.add_done_callback(self._note_result)
        self._begun[what] = task, now

    def _note_result(self, task: asyncio.Task[object]) -> None:
        """Pass the exception of a failed operation to `run`, so that the supervisor reports it."""
        if not task.cancelled() and (failure := task.exception()) is not None:
            self._failure = failure
            self._called.set()

    async def _take_up(self, text: str, digest: str) -> None:
        """Activate the configuration that the planner sent, and record its digest if it is rejected."""
        previous, self._taken_up_at = self._taken_up_at, self._context.clock.monotonic()
        result = await self._activate(text)
        self._refused, self._again_at = (
            "" if result.accepted else digest,
            self._context.clock.monotonic() + REFUSED_FOR_S,
        )
        if not result.accepted:
            self._taken_up_at = previous
            _log.warning(
                "Cannot activate the configuration from the pool planner on this worker: %s", result.text
            )


def state_of(hierarchy: LocalHierarchy) -> InstanceState:
    """Return the state of a pool instance, given the local state of its hierarchy.

    An instance that is being recovered in place, or restarted for a configuration change, counts as starting.
    """
    if hierarchy.failure and hierarchy.phase in (Phase.STARTING, Phase.RUNNING):
        return InstanceState.FAILED
    if hierarchy.phase is Phase.RUNNING and not hierarchy.all_active:
        return InstanceState.STARTING
    return _STATES.get(hierarchy.phase, InstanceState.DOWN)
