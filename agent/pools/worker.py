"""The worker's side of pools: reports its status to the planner node and runs the assigned instances.

Invariants:
- If no planner is available, the instances stay in their current state.
- Only an assignment starts or stops an instance, and an assignment older than the last one is ignored.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import psutil

from agent.api.reports.pools import MonitoringStatus, Order, PoolShown
from agent.comm.rpc import Method, PeerUnavailableError, UnreadableReplyError
from agent.core.enums import Phase
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import BringInService, Maintain, Maintenance, TakeOutOfService
from agent.core.text.phrases import message
from agent.executor.processes.usage import UsageMeter
from agent.notify.conditions import limit_for_peers
from agent.plan.pools.maintenance import PoolMaintenance
from agent.plan.pools.model import InstanceState
from agent.plan.pools.start_order import Together
from agent.pools.commands import maintenance_after
from agent.pools.cpu_usage import CpuSampler
from agent.pools.health_policies import local_metrics
from agent.pools.hooks import HookRunner, RunProgram
from agent.pools.messages import MAINTAIN, ORDER, POLL, REPORT, SHOW, Assignment, WorkerReport
from agent.pools.policy_sampler import PolicySampler
from agent.runtime.context import ServiceContext
from agent.runtime.result import Result
from agent.runtime.view import LocalHierarchy
from agent.system.log import mark_output

REPORTS_PER_DEAD_AFTER = 2  # The number of reports per `dead_after` period.
MIB = 1 << 20
RETRY_INTERVAL_S = 5.0  # The minimum interval between two attempts at the same operation.
# For this long, the worker asks the planner not to resend a configuration that it rejected.
CONFIG_RETRY_DELAY_S = 30.0
PROBATION_S = (
    900.0  # An instance failure this soon after a configuration change is attributed to that change.
)
FORWARD_TIMEOUT_S = 3.0  # The timeout, per voting node, for forwarding an operator's request.
# The reason in an instance's maintenance record that follows the pool's instead of a command on the worker.
POOL_MAINTENANCE = "the pool is in maintenance"
_STATES = {
    Phase.PROBING: InstanceState.UNKNOWN,
    Phase.STARTING: InstanceState.STARTING,
    Phase.RUNNING: InstanceState.UP,
    Phase.STOPPING: InstanceState.STOPPING,
    Phase.STUCK: InstanceState.FAILED,
}


_log = logging.getLogger(__name__)


class PoolWorker:
    """The pool service on a worker, which sends status reports to the planner and applies its assignments."""

    def __init__(
        self,
        context: ServiceContext,
        *,
        activate: Callable[[str], Awaitable[Result]],
        run_program: RunProgram,
        usage_meter: UsageMeter,
        cpu_sampler: CpuSampler,
        zone: str = "",
        backoff_factor: Callable[[str], int] = lambda _digest: 1,
        policy_sampler: PolicySampler | None = None,
    ) -> None:
        """Register the handler for the planner's polls.

        `activate` makes a configuration text the active configuration of this node. `backoff_factor` returns
        the multiple of `CONFIG_RETRY_DELAY_S` after which a rejected digest is tried again.
        """
        self._context, self._activate, self._zone = context, activate, zone
        self._usage_meter, self._cpu_sampler = usage_meter, cpu_sampler
        self._policy_sampler = policy_sampler
        self._planner: NodeId | None = None  # The last known planner.
        self._assignment_version = 0  # The version of the newest assignment that was applied.
        self._rejected_digest, self._backoff_factor = "", backoff_factor
        self._hooks = HookRunner(context, run_program)
        self._states: dict[str, InstanceState] = {}  # The most recently reported state, by pool.
        self._starting = dict[str, float]()  # The time at which each starting instance was first seen.
        self._starts_ms = dict[str, int]()  # The duration of the most recent start, by pool.
        self._failed_with: dict[str, str] = {}  # The configuration digest at the failure, by pool.
        self._config_activated_at = float("-inf")
        # The latest task and start time of each operation. These tasks outlive a failure of `run`.
        self._operations: dict[str, tuple[asyncio.Task[object], float]] = {}
        self._failure: BaseException | None = None  # An operation's exception, until `run` raises it.
        self._config_retry_at = 0.0  # The time from which a rejected configuration may be sent again.
        self._wake_up = asyncio.Event()  # Set to send the next report immediately.
        context.rpc.register(POLL, self._handle_poll)
        context.rpc.register(MAINTAIN, self._handle_maintenance)

    async def run(self) -> None:
        """Send status reports to the planner and apply its assignments, until cancelled.

        Cancellation also cancels the assigned operations. An exception does not, so restarting this task
        interrupts neither a configuration change nor the update program of a rolling change.
        """
        try:
            while True:
                self._wake_up.clear()
                failure, self._failure = self._failure, None
                if failure is not None:
                    raise failure
                await self._report()
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._report_interval_s):
                        await self._wake_up.wait()
        except asyncio.CancelledError:
            tasks = [task for task, _ in self._operations.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            raise

    @property
    def _report_interval_s(self) -> float:
        return self._context.config.cluster.heartbeat.dead_after_ms / 1_000 / REPORTS_PER_DEAD_AFTER

    def pending_tasks(self) -> tuple[()]:
        """Return no approval tasks, because only the planner node creates them for pools."""
        return ()

    async def show(self) -> list[PoolShown]:
        """Return the status of every pool from a voting node, or an empty list if none responds."""
        try:
            return await self._call_voter(SHOW, None)
        except PeerUnavailableError:
            return []

    def monitoring_report(self) -> MonitoringStatus:
        """Return an empty monitoring report, because only the planner node monitors pools."""
        return MonitoringStatus()

    async def start_order(self, _balancers: Collection[str]) -> list[Together]:
        """Raise LookupError, because only voting nodes know the start order of hierarchies and pools."""
        raise LookupError(
            f"{self._context.me} is a worker node. "
            f"Run this command on {' or '.join(self._context.config.guests)}."
        )

    async def execute(self, order: Order) -> Result:
        """Forward an operator's pool command to the planner node and return the result."""
        try:
            return await self._call_voter(ORDER, order)
        except PeerUnavailableError as error:
            return Result.rejected(message("planner-unreachable", why=str(error)))

    async def _call_voter[Request, Response](
        self, method: Method[Request, Response], request: Request
    ) -> Response:
        """Call `method` on each voting node, starting with the planner, and return the first response.

        Raise PeerUnavailableError if no voting node responds, or if a response cannot be decoded.
        """
        last_error = PeerUnavailableError("no voting node responded")
        for voter in self._voters_to_try():
            try:
                return await self._context.rpc.call(voter, method, request, timeout_s=FORWARD_TIMEOUT_S)
            except UnreadableReplyError:
                raise  # This voter has executed the request, so it must not be sent to another one.
            except PeerUnavailableError as error:
                last_error = error
        raise last_error

    async def _handle_poll(self, _request: None) -> WorkerReport:
        """Return this worker's status for a poll from the planner, and trigger an immediate report.

        The planner polls a worker if a report is overdue or a new assignment is waiting.
        """
        self._wake_up.set()
        return self._build_report()

    async def _handle_maintenance(self, order: Order) -> Result:
        """Start, change or end this worker's maintenance, as requested on a voting node."""
        me, now_ms = self._context.me, self._context.clock.time_ms()
        known = self._context.cluster.node_maintenance(me)
        current = (
            PoolMaintenance(until_ms=known.until_ms, why=known.why, stops=known.moves) if known else None
        )
        period = maintenance_after(order, current, now_ms) or PoolMaintenance(until_ms=0)
        record = Maintenance(
            node=me, since_ms=now_ms, until_ms=period.until_ms, why=period.why, moves=period.stops
        )
        answer = await self._context.submit(Maintain(word=record), order.user)
        self._wake_up.set()
        return Result.from_answer(answer.accepted, answer.text)

    async def _report(self) -> None:
        """Send a status report to the planner and apply the assignment in the response.

        If the last known planner does not respond or redirects, try the other voting nodes.
        """
        report = self._build_report()
        for voter in self._voters_to_try():
            try:
                assignment = await self._context.rpc.call(
                    voter, REPORT, report, timeout_s=self._report_interval_s
                )
            except UnreadableReplyError as error:
                _log.warning("Cannot decode the pool assignment from %s: %s", voter, error)
                continue
            except PeerUnavailableError:
                continue
            if assignment.runs is not None:
                self._planner = voter
                self._apply_assignment(assignment)
                return
            if assignment.ask == voter:
                return  # This voter is about to start planning, and now has this worker's status.
            if assignment.ask in self._context.config.guests:
                self._planner = NodeId(assignment.ask)

    def _voters_to_try(self) -> Iterator[NodeId]:
        """Yield each voting node once, preferring the last known planner, which may change between yields."""
        tried = set[NodeId]()
        voters = [*self._context.config.guests]
        while remaining := [node for node in voters if node not in tried]:
            voter = self._planner if self._planner in remaining else remaining[0]
            tried.add(voter)
            yield voter

    def _build_report(self) -> WorkerReport:
        hierarchies = {
            name: self._with_unrepaired_failure(hierarchy)
            for name, hierarchy in self._context.cluster.local_hierarchies().items()
        }
        states: dict[str, InstanceState] = {
            name: instance_state(hierarchy) for name, hierarchy in hierarchies.items()
        }
        self._record_start_times(states)
        self._record_failures(states)
        samples = list(local_metrics(self._context, self._usage_meter, self._policy_sampler))
        used_s = {name: self._usage_meter.cpu_s(hierarchy.spec) for name, hierarchy in hierarchies.items()}
        self._cpu_sampler.sample({name: seconds for name, seconds in used_s.items() if seconds is not None})
        maintenance = self._context.cluster.node_maintenance(self._context.me)
        return WorkerReport(
            node=self._context.me,
            digest=self._context.config.digest,
            number=self._assignment_version,
            refused=self._rejected_digest if self._context.clock.monotonic() < self._config_retry_at else "",
            cpu=self._cpu_sampler.cpu,
            shares=self._cpu_sampler.shares,
            memory_free_mib=psutil.virtual_memory().available // MIB,
            zone=self._zone,
            conditions=limit_for_peers(self._context.local_conditions()),
            resting=maintenance is not None,
            vacates=maintenance is not None and maintenance.moves,
            ages_ms={
                subject.name: metrics.age_ms for subject, metrics in samples if metrics.age_ms is not None
            },
            memory={
                subject.name: metrics.memory for subject, metrics in samples if metrics.memory is not None
            },
            answers_ms={
                subject.name: metrics.response_ms
                for subject, metrics in samples
                if metrics.response_ms is not None
            },
            command_values={
                subject.name: dict(metrics.command_values)
                for subject, metrics in samples
                if metrics.command_values
            },
            starts_ms=self._starts_ms,
            ran=self._hooks.results,
            instances={name: state.value for name, state in self._states.items()},
            failed_with=self._failed_with,
            why={name: hierarchy.failure for name, hierarchy in hierarchies.items() if hierarchy.failure},
            output={name: hierarchy.output for name, hierarchy in hierarchies.items() if hierarchy.failure},
        )

    def _with_unrepaired_failure(self, hierarchy: LocalHierarchy) -> LocalHierarchy:
        """Report a failed check during the pool's maintenance as a failure, so that it is not shown as up.

        If only this instance is in maintenance, the planner would replace it, so the failure is not reported.
        """
        record = self._context.cluster.hierarchy_maintenance(hierarchy.spec.name)
        if record is None or record.why != POOL_MAINTENANCE or hierarchy.phase is not Phase.RUNNING:
            return hierarchy
        return replace(hierarchy, failure=hierarchy.failure or hierarchy.unrepaired)

    def _record_start_times(self, states: Mapping[str, InstanceState]) -> None:
        """Measure how long each instance takes to start.

        States are sampled once per report, so a start that is faster than the report interval may be missed.
        """
        for name, state in states.items():
            if state is InstanceState.STARTING:
                self._starting.setdefault(name, self._context.clock.monotonic())
            elif (since := self._starting.pop(name, None)) is not None and state is InstanceState.UP:
                self._starts_ms[name] = round((self._context.clock.monotonic() - since) * 1_000)

    def _record_failures(self, states: dict[str, InstanceState]) -> None:
        """Store `states`, and record instances that fail within `PROBATION_S` of a configuration change.

        A failure that began before the change, or long after it, is not attributed to the change.
        """
        is_new = self._context.clock.monotonic() - self._config_activated_at < PROBATION_S
        for name, state in states.items():
            if state is InstanceState.UP:
                self._failed_with.pop(name, None)
            elif is_new and state is InstanceState.FAILED and self._states.get(name) is not state:
                self._failed_with[name] = self._context.config.digest
        self._states = states

    def _apply_assignment(self, assignment: Assignment) -> None:
        """Start the operations that an assignment requires in the background, unless it is stale."""
        if assignment.number < self._assignment_version or assignment.runs is None:
            return
        self._assignment_version = assignment.number
        if assignment.config is not None:
            self._start_operation(
                "configuration", self._activate_config(assignment.config, assignment.digest)
            )
        for hook in assignment.errands:
            result = self._hooks.results.get(hook.pool)
            # The planner repeats a hook until it has the result.
            if result is None or result.roll != hook.roll:
                self._start_operation(f"roll {hook.pool}", self._hooks.run(hook))
        for name, hierarchy in self._context.cluster.local_hierarchies().items():
            self._follow_maintenance(name, assignment.maintenance.get(name, 0))
            if hierarchy.phase is Phase.PROBING:
                continue  # The instance may already be running, so wait for the probe's result.
            wanted, held = name in assignment.runs, hierarchy.held
            if wanted and held:
                start = BringInService(hierarchy=name, node=self._context.me)
                self._start_operation(f"start {name}", self._context.submit(start))
            elif not wanted and not held and hierarchy.phase is not Phase.STOPPING:
                self._start_operation(f"stop {name}", self._context.submit(TakeOutOfService(hierarchy=name)))

    def _follow_maintenance(self, name: HierarchyId, until_ms: int) -> None:
        """Keep an instance in maintenance while its pool is, which suspends the instance's local recovery."""
        current, now_ms = self._context.cluster.hierarchy_maintenance(name), self._context.clock.time_ms()
        until_ms = until_ms if until_ms > now_ms else 0
        if current is not None and current.why != POOL_MAINTENANCE:
            return
        if until_ms != (current.until_ms if current is not None else 0):
            record = Maintenance(hierarchy=name, since_ms=now_ms, until_ms=until_ms, why=POOL_MAINTENANCE)
            self._start_operation(f"maintain {name}", self._context.submit(Maintain(word=record)))

    def _start_operation(self, name: str, work: Coroutine[Any, Any, object]) -> None:
        """Run `work` in a task, unless that operation is running or started within `RETRY_INTERVAL_S`."""
        now = self._context.clock.monotonic()
        task, since = self._operations.get(name, (None, float("-inf")))
        if (task is not None and not task.done()) or now - since < RETRY_INTERVAL_S:
            work.close()
            return
        task = asyncio.create_task(work, name=name)
        task.add_done_callback(self._on_operation_done)
        self._operations[name] = task, now

    def _on_operation_done(self, task: asyncio.Task[object]) -> None:
        """Pass the exception of a failed operation to `run`, so that the supervisor reports it."""
        if not task.cancelled() and (failure := task.exception()) is not None:
            self._failure = failure
            self._wake_up.set()

    async def _activate_config(self, text: str, digest: str) -> None:
        """Activate the configuration that the planner sent, and record its digest if it is rejected."""
        previous, self._config_activated_at = self._config_activated_at, self._context.clock.monotonic()
        result = await self._activate(text)
        self._rejected_digest, self._config_retry_at = (
            "" if result.accepted else digest,
            self._context.clock.monotonic() + CONFIG_RETRY_DELAY_S * self._backoff_factor(digest),
        )
        if not result.accepted:
            self._config_activated_at = previous
            problem = "Cannot activate the configuration from the pool planner on this worker:"
            _log.warning("%s", mark_output(problem, result.text))  # The reason may quote a check.


def instance_state(hierarchy: LocalHierarchy) -> InstanceState:
    """Return the state of a pool instance, given the local state of its hierarchy.

    An instance that is being recovered in place, or restarted for a configuration change, counts as starting.
    """
    if hierarchy.failure and hierarchy.phase in (Phase.STARTING, Phase.RUNNING):
        return InstanceState.FAILED
    if hierarchy.phase is Phase.RUNNING and not hierarchy.all_active:
        return InstanceState.STARTING
    return _STATES.get(hierarchy.phase, InstanceState.DOWN)
