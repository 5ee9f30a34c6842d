"""A worker's part: it tells how it is, and runs what belongs here.

Keeps: whatever becomes of the nodes that plan, instances go on as they are; only orders start or stop one,
and no order that is older than the last.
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

REPORTS = 2  # within `dead_after`
MIB = 1 << 20
AGAIN_S = 5.0  # between two tries of the same
REFUSED_FOR_S = 60.0  # a configuration that can't be used here isn't sent again for so long
TRIAL_S = 900.0  # what fails so soon after a new configuration fails for that
ANSWER_S = 3.0  # for an operator's word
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
    """Of one agent on a worker."""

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
        """`activate` makes a configuration text the active configuration of this node."""
        self._context, self._activate, self._zone = context, activate, zone
        self._consumption, self._usage = consumption, usage
        self._asks: NodeId | None = None  # who planned last
        self._number = 0  # of the newest orders
        self._refused = ""
        self._errands = Errands(context, run_program)
        self._states: dict[str, InstanceState] = {}  # by pool, as told last
        self._starting = dict[str, float]()  # by pool: since when
        self._starts_ms = dict[str, int]()  # by pool: how long the last start took
        self._failed_with: dict[str, str] = {}  # by pool: the digest of the configuration
        self._taken_up_at = float("-inf")
        self._begun: dict[str, tuple[asyncio.Task[object], float]] = {}  # these outlive a failure of `run`
        self._failure: BaseException | None = None  # of one of those tasks, until `run` raises it
        self._again_at = 0.0  # when what was refused may be sent again
        self._called = asyncio.Event()  # by whoever plans: orders may wait there
        context.rpc.register(POLL, self._tell)

    async def run(self) -> None:
        """Report until cancelled.

        Cancellation also ends the assigned work. An exception does not, so a restart interrupts neither a
        configuration change nor the program of a rolling change.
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
        """A worker asks operators nothing: whoever plans does."""
        return ()

    async def show(self) -> list[PoolShown]:
        """Every pool, as whoever plans sees it; nothing while nobody answers."""
        try:
            return await self._ask(SHOW, None)
        except PeerUnavailableError:
            return []

    def watched(self) -> Watched:
        """Whoever plans tells of pools."""
        return Watched()

    async def together(self, _balancers: Collection[str]) -> list[Together]:
        """Hierarchies aren't a worker's."""
        raise LookupError(
            f"{self._context.me} is a worker: run this on {' or '.join(self._context.config.guests)}"
        )

    async def order(self, order: Order) -> Result:
        """An operator's word, carried to whoever plans."""
        try:
            return await self._ask(ORDER, order)
        except PeerUnavailableError as why:
            return Result.rejected(say("planner-unreachable", why=str(why)))

    async def _ask(self, method: Method[Request, Response], request: Request) -> Response:
        """What whoever plans answers; raises PeerUnavailableError."""
        silence = PeerUnavailableError("no node that votes answers")
        for voter in self._in_turn():
            try:
                return await self._context.rpc.call(voter, method, request, timeout_s=ANSWER_S)
            except UnreadableReplyError:
                raise  # this voter has executed the request, so no other may
            except PeerUnavailableError as silent:
                silence = silent
        raise silence

    async def _tell(self, _request: None) -> WorkerReport:
        """Whoever plans asks, as it hasn't heard of this node, or has new orders for it."""
        self._called.set()
        return self._how_it_is()

    async def _report(self) -> None:
        """To whoever plans; it is looked for where that node is silent."""
        report = self._how_it_is()
        for voter in self._in_turn():
            try:
                orders = await self._context.rpc.call(voter, REPORT, report, timeout_s=self._every_s)
            except UnreadableReplyError as error:
                _log.warning("%s: %s", voter, error)
                continue
            except PeerUnavailableError:
                continue
            if orders.runs is not None:
                self._asks = voter
                self._carry_out(orders)
                return
            if orders.ask == voter:
                return  # it plans soon, and knows now how this node is
            if orders.ask in self._context.config.guests:
                self._asks = NodeId(orders.ask)

    def _in_turn(self) -> Iterator[NodeId]:
        """Whoever planned last, then the others; `_asks` may change while one goes through them."""
        asked = set[NodeId]()
        voters = [*self._context.config.guests]
        while left := [each for each in voters if each not in asked]:
            voter = self._asks if self._asks in left else left[0]
            asked.add(voter)
            yield voter

    def _how_it_is(self) -> WorkerReport:
        hierarchies = self._context.cluster.local_hierarchies()
        states: dict[str, InstanceState] = {name: state_of(each) for name, each in hierarchies.items()}
        self._note_starts(states)
        self._note_failures(states)
        figures = list(figures_here(self._context, self._consumption))
        used_s = {name: self._consumption.cpu_s(each.spec) for name, each in hierarchies.items()}
        self._usage.take({name: each for name, each in used_s.items() if each is not None})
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
            ages_ms={each.name: found.age_ms for each, found in figures if found.age_ms is not None},
            memory={each.name: found.memory for each, found in figures if found.memory is not None},
            answers_ms={each.name: found.answer_ms for each, found in figures if found.answer_ms is not None},
            starts_ms=self._starts_ms,
            ran=self._errands.ran,
            instances={name: state.value for name, state in self._states.items()},
            failed_with=self._failed_with,
            why={name: hierarchy.failure for name, hierarchy in hierarchies.items() if hierarchy.failure},
        )

    def _note_starts(self, states: Mapping[str, InstanceState]) -> None:
        """As exactly as reports go out: what takes less than a second is as good as nothing."""
        for name, state in states.items():
            if state is InstanceState.STARTING:
                self._starting.setdefault(name, self._context.clock.monotonic())
            elif (since := self._starting.pop(name, None)) is not None and state is InstanceState.UP:
                self._starts_ms[name] = round((self._context.clock.monotonic() - since) * 1_000)

    def _note_failures(self, states: dict[str, InstanceState]) -> None:
        """What failed before a new configuration came, or long after, has nothing to do with that."""
        is_new = self._context.clock.monotonic() - self._taken_up_at < TRIAL_S
        for name, state in states.items():
            if state is InstanceState.UP:
                self._failed_with.pop(name, None)
            elif is_new and state is InstanceState.FAILED and self._states.get(name) is not state:
                self._failed_with[name] = self._context.config.digest
        self._states = states

    def _carry_out(self, orders: Assignment) -> None:
        """Begin what is ordered; reports go on meanwhile."""
        if orders.number < self._number or orders.runs is None:
            return
        self._number = orders.number
        if orders.config is not None:
            self._begin("configuration", self._take_up(orders.config, orders.digest))
        for errand in orders.errands:
            done = self._errands.ran.get(errand.pool)
            if done is None or done.roll != errand.roll:  # it is ordered until its end is heard of
                self._begin(f"roll {errand.pool}", self._errands.run(errand))
        for name, hierarchy in self._context.cluster.local_hierarchies().items():
            if hierarchy.phase is Phase.PROBING:
                continue  # it may run
            wanted, held = name in orders.runs, hierarchy.held
            if wanted and held:
                start = BringInService(hierarchy=name, node=self._context.me)
                self._begin(f"start {name}", self._context.submit(start))
            elif not wanted and not held and hierarchy.phase is not Phase.STOPPING:
                self._begin(f"stop {name}", self._context.submit(TakeOutOfService(hierarchy=name)))

    def _begin(self, what: str, work: Coroutine[Any, Any, object]) -> None:
        """Unless the same is under way, or was tried a moment ago."""
        now = self._context.clock.monotonic()
        task, since = self._begun.get(what, (None, float("-inf")))
        if (task is not None and not task.done()) or now - since < AGAIN_S:
            work.close()
            return
        task = asyncio.create_task(work, name=what)
        task.add_done_callback(self._note_result)
        self._begun[what] = task, now

    def _note_result(self, task: asyncio.Task[object]) -> None:
        """Pass the exception of `task` to `run`, so that the supervisor reports it."""
        if not task.cancelled() and (failure := task.exception()) is not None:
            self._failure = failure
            self._called.set()

    async def _take_up(self, text: str, digest: str) -> None:
        """The configuration of the nodes that vote."""
        before, self._taken_up_at = self._taken_up_at, self._context.clock.monotonic()
        result = await self._activate(text)
        self._refused, self._again_at = (
            "" if result.accepted else digest,
            self._context.clock.monotonic() + REFUSED_FOR_S,
        )
        if not result.accepted:
            self._taken_up_at = before
            _log.warning("the other nodes' configuration can't be used here: %s", result.text)


def state_of(hierarchy: LocalHierarchy) -> InstanceState:
    """What has become of an instance; one that is repaired in place, or begun anew for a change, starts."""
    if hierarchy.failure and hierarchy.phase in (Phase.STARTING, Phase.RUNNING):
        return InstanceState.FAILED
    if hierarchy.phase is Phase.RUNNING and not hierarchy.all_active:
        return InstanceState.STARTING
    return _STATES.get(hierarchy.phase, InstanceState.DOWN)
