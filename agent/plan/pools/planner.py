"""The pool planner, which decides from the workers' reports which instances to start and stop next.

Invariants:
- A lost or missing instance is replaced immediately. Load-driven changes are rate-limited and are made one at
  a time in each pool.
- No instance is stopped if that would leave fewer than the pool's minimum, or before its replacement works.
- An instance starts on a node where it recently failed only if the pool would otherwise be below its minimum
  and no other node is free.
- Nothing changes in a pool that is in maintenance.
- Unknown values cause no change: an unknown load is neither high nor low.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import partial

from agent.core.ids import HierarchyId, NodeId
from agent.core.text.phrases import Phrase, Text, message
from agent.plan.pools.model import InstanceState, Mode, PoolSpec, Worker
from agent.plan.pools.state import PoolState

BUSY_LOAD, BUSY_FOR_MS = 0.8, 60_000  # scale out after the load exceeds this share of capacity for this long
# Scale in after the load with one instance fewer would stay below this for this long.
IDLE_LOAD, IDLE_FOR_MS = 0.6, 600_000
CHANGE_INTERVAL_FACTOR = 20  # the default interval between changes, as a multiple of an instance's start time
# Bounds of that interval; the upper one matters if a start hung.
MIN_CHANGE_INTERVAL_MS, MAX_CHANGE_INTERVAL_MS = 60_000, 600_000
MIN_MOVE_GAIN = 0.05  # a move must reduce the busiest node's load by at least this fraction
_UNKNOWN_CPU = 0.5
_ACTIVE_STATES = (InstanceState.UP, InstanceState.STARTING, InstanceState.STOPPING)


class ChangeReason(Enum):
    """The reason for a change to a pool. Its display text is `pool-for-VALUE` in agent/i18n."""

    MISSING = "missing"
    LOST = "lost"
    BUSY = "busy"
    LATE = "late"
    IDLE = "idle"
    BALANCE = "balance"
    MOST = "most"
    MAINTENANCE = "maintenance"


@dataclass(frozen=True)
class Change:
    """A planned change to a pool: start an instance, stop one, or move one to another node."""

    pool: HierarchyId
    why: ChangeReason
    start: NodeId | None = None
    stop: NodeId | None = None
    not_again_until_ms: int = 0  # if the instance failed: until when the node in `stop` is avoided
    because: Text = field(default="", compare=False)  # a more specific reason than `why`

    @property
    def rejection_key(self) -> str:
        """Return the key under which an operator's rejection of this change is stored.

        A rejection applies to all changes with the same key. Each lost instance has its own key.
        """
        return f"{self.why.name} {self.stop}" if self.why is ChangeReason.LOST else self.why.name


@dataclass(frozen=True, kw_only=True)
class Trend:
    """The times since which a pool has been continuously overloaded or underloaded."""

    busy_since_ms: int | None = None
    idle_since_ms: int | None = None
    is_late: bool = False

    def updated(self, load: float | None, count: int, at_ms: int, *, is_late: bool = False) -> Trend:
        """Return the trend updated with the current `load` of the pool's `count` instances.

        `is_late` is true if requests miss their response time goal, which counts as overload.
        """
        busy = is_late or (load is not None and load > BUSY_LOAD)
        idle = not busy and load is not None and count > 1 and load * count / (count - 1) < IDLE_LOAD
        return Trend(
            busy_since_ms=(self.busy_since_ms or at_ms) if busy else None,
            idle_since_ms=(self.idle_since_ms or at_ms) if idle else None,
            is_late=is_late,
        )


@dataclass(frozen=True, kw_only=True)
class PlannerInput:
    """The planner's inputs: the time, the workers' reports, the running hierarchies and the pools' loads."""

    at_ms: int  # Unix time
    workers: Mapping[NodeId, Worker]
    in_service: frozenset[HierarchyId] = frozenset()
    # The load of each pool for which it is known, as a fraction of capacity. It can exceed 1.
    loads: Mapping[HierarchyId, float] = field(default_factory=dict)
    trends: Mapping[HierarchyId, Trend] = field(default_factory=dict)


def plan_changes(
    specs: Sequence[PoolSpec], pool_states: Mapping[HierarchyId, PoolState], view: PlannerInput
) -> list[Change]:
    """Return the changes to make to all pools now, in configuration order.

    The caller must still obtain an operator's approval for changes to supervised pools.
    """
    reserved_mib = Counter[NodeId]()  # memory reserved for instances that are not up yet
    for spec in specs:
        for node in pool_states.get(spec.name, PoolState()).runs:
            worker = view.workers.get(node)
            if worker is not None and worker.instances.get(spec.name) is not InstanceState.UP:
                reserved_mib[node] += spec.memory_mib
    planned = list[Change]()
    moving = any(pool_state.leaving in pool_state.runs for pool_state in pool_states.values())
    for spec in specs:
        pool_state = pool_states.get(spec.name, PoolState())
        rejected = {key for key, until_ms in pool_state.denied if view.at_ms < until_ms}
        for change in _PoolPlanner(spec, pool_state, view, reserved_mib).changes():
            if change.rejection_key in rejected:
                continue
            if change.why is ChangeReason.BALANCE and change.start is not None:
                if moving:
                    continue  # Move one instance at a time, because each move changes the loads.
                moving = True
            planned.append(change)
            if change.start is not None:
                reserved_mib[change.start] += spec.memory_mib or 1  # Make the next pool prefer another node.
    return planned


def free_nodes(spec: PoolSpec, pool_state: PoolState, view: PlannerInput) -> list[NodeId]:
    """Return the nodes that could run an additional instance of the pool, best first."""
    return _PoolPlanner(spec, pool_state, view, Counter()).free()


def describe_shortage(spec: PoolSpec, pool_state: PoolState, view: PlannerInput) -> Phrase | None:
    """Return a message if the pool has too few instances and the planner cannot add any, or else None."""
    pool, is_manual = (
        _PoolPlanner(spec, pool_state, view, Counter()),
        pool_state.mode_at(spec, view.at_ms) is Mode.MANUAL,
    )
    minimum, running = len(pool_state.runs) if is_manual else spec.least, len(pool.working)
    if pool_state.maintenance is not None:
        return None
    if pool_state.stopped or running >= minimum or set(spec.after).difference(view.in_service):
        return None
    if not is_manual and any(pool.urgent_changes()):
        return None
    reason = message("pool-is-manual" if is_manual else "no-worker-free")
    return message(
        "pool-has-one" if running == 1 else "pool-has",
        pool=spec.name,
        count=running,
        least=minimum,
        why=reason,
    )


def lost_instances(spec: PoolSpec, pool_state: PoolState, view: PlannerInput) -> list[NodeId]:
    """Return the nodes that are assigned an instance but neither run it nor are about to."""
    return [*_PoolPlanner(spec, pool_state, view, Counter()).broken]


def adopt_instances(spec: PoolSpec, pool_state: PoolState, workers: Mapping[NodeId, Worker]) -> PoolState:
    """Return the pool state with the instances adopted that newly reporting workers already run."""
    states = {
        node: workers[node].instances.get(spec.name, InstanceState.UNKNOWN)
        for node in spec.nodes
        if node not in pool_state.met and node in workers and workers[node].heard
    }
    new = [node for node, state in states.items() if state is not InstanceState.UNKNOWN]
    up = (InstanceState.UP, InstanceState.STARTING)
    adopted = [
        node for node in new if states[node] in up and node not in (*pool_state.runs, *pool_state.not_on)
    ]
    return replace(
        pool_state,
        met=(*pool_state.met, *new),
        runs=pool_state.runs if pool_state.stopped else (*pool_state.runs, *adopted),
    )


def still_needed(
    spec: PoolSpec,
    pool_state: PoolState,
    workers: Mapping[NodeId, Worker],
    as_served: Callable[[Worker], Worker],
) -> list[NodeId]:
    """Return the nodes whose unassigned instance must keep running until enough others serve clients.

    Such an instance may have been replaced because its agent was briefly unreachable, or it may be on a
    worker that is new to the pool. `as_served` returns a worker's state in which instances that receive no
    client traffic yet count as starting.
    """
    excluded = {
        *pool_state.runs,
        *pool_state.not_on,
        pool_state.roll.now if pool_state.roll is not None else None,
    }
    others = [
        node
        for node in spec.nodes
        if node not in excluded and workers[node].instances.get(spec.name) is InstanceState.UP
    ]
    if pool_state.is_down or not others:
        return []
    up = [node for node in pool_state.runs if node in workers and _is_up(spec, as_served(workers[node]))]
    return [node for node in others if len(up) < spec.least or node not in pool_state.met]


def _is_up(spec: PoolSpec, worker: Worker) -> bool:
    return worker.heard and worker.instances.get(spec.name) is InstanceState.UP


def reject_change(pool_state: PoolState, change: Change, until_ms: int) -> PoolState:
    """Return the pool state with a rejection of `change`, which is not proposed again until `until_ms`."""
    others = (entry for entry in pool_state.denied if entry[0] != change.rejection_key)
    return replace(pool_state, denied=(*others, (change.rejection_key, until_ms)))


def apply_change(pool_state: PoolState, change: Change, at_ms: int) -> PoolState:
    """Return the pool state with `change` applied."""
    # The old instance stops once the new one is up.
    moves = change.why in (ChangeReason.BALANCE, ChangeReason.MAINTENANCE) and change.start is not None
    runs = [node for node in pool_state.runs if moves or node != change.stop]
    if change.start is not None and change.start not in runs:
        runs.append(change.start)
    by_load = change.why in (ChangeReason.BUSY, ChangeReason.LATE, ChangeReason.IDLE, ChangeReason.BALANCE)
    return replace(
        pool_state,
        runs=tuple(runs),
        leaving=change.stop if moves else pool_state.leaving if pool_state.leaving in runs else None,
        changed_ms=at_ms if by_load else pool_state.changed_ms,
        failed_on=(
            *(entry for entry in pool_state.failed_on if entry[0] != change.stop),
            (change.stop, change.not_again_until_ms),
        )
        if change.stop is not None and change.not_again_until_ms
        else pool_state.failed_on,
    )


class _PoolPlanner:
    """The placement calculation for one pool, given the current state of the workers."""

    def __init__(
        self, spec: PoolSpec, pool_state: PoolState, view: PlannerInput, reserved_mib: Mapping[NodeId, int]
    ) -> None:
        self._spec, self._pool_state, self._view, self._reserved_mib = spec, pool_state, view, reserved_mib
        self._placed = [node for node in pool_state.runs if node in spec.nodes]
        self.broken = {node: reason for node in self._placed if (reason := self._loss_reason(node))}
        self.working = [node for node in self._placed if node not in self.broken]

    def changes(self) -> Iterator[Change]:
        spec, pool_state, at_ms = self._spec, self._pool_state, self._view.at_ms
        if pool_state.stopped or pool_state.maintenance:
            return
        if set(spec.after).difference(self._view.in_service):
            return  # Running instances keep running.
        is_manual = pool_state.mode_at(spec, at_ms) is Mode.MANUAL
        urgent = [] if is_manual else list(self.urgent_changes())
        yield from urgent
        if urgent or pool_state.is_rolling:
            return
        if (evacuation := self._evacuation()) is not None:
            yield evacuation  # An operator has requested it, so it also applies in manual mode.
        elif not is_manual and self._is_settled():
            yield from self._scaling_changes()

    def _scaling_changes(self) -> Iterator[Change]:
        """Yield at most one change that completes a move, or adapts the pool to its maximum or its load."""
        spec, pool_state, at_ms = self._spec, self._pool_state, self._view.at_ms
        if pool_state.leaving in self._placed and len(self._placed) > spec.least:
            yield Change(spec.name, ChangeReason.BALANCE, stop=pool_state.leaving)
            return
        if len(self._placed) > spec.most:
            yield Change(spec.name, ChangeReason.MOST, stop=self._least_needed())
        if len(self._placed) > spec.most or at_ms - pool_state.changed_ms < self._change_interval_ms():
            return
        free, trend = self.free(), self._view.trends.get(spec.name, Trend())
        if _has_lasted(trend.busy_since_ms, BUSY_FOR_MS, at_ms) and len(self._placed) < spec.most and free:
            yield Change(spec.name, ChangeReason.LATE if trend.is_late else ChangeReason.BUSY, start=free[0])
        elif _has_lasted(trend.idle_since_ms, IDLE_FOR_MS, at_ms) and len(self._placed) > spec.least:
            yield Change(spec.name, ChangeReason.IDLE, stop=self._least_needed())
        elif (move := self._find_rebalancing_move(free)) is not None:
            yield Change(spec.name, ChangeReason.BALANCE, start=move[1], stop=move[0])

    def _evacuation(self) -> Change | None:
        """Return the next step that moves an instance off a worker in maintenance with `--move`, if any.

        The instance stops once its replacement is up. Without a free worker, it stops only if the pool keeps
        its minimum size.
        """
        spec, workers, leaving = self._spec, self._view.workers, self._pool_state.leaving
        vacating = [node for node in self.working if workers[node].vacates]
        if not vacating:
            return None
        node = leaving if leaving is not None and leaving in vacating else vacating[0]
        others = [other for other in self.working if other != node]
        if (node != leaving or len(others) < spec.least) and (free := self.free()):
            return Change(spec.name, ChangeReason.MAINTENANCE, start=free[0], stop=node)
        up = [other for other in others if _is_up(spec, workers[other])]
        if len(up) >= spec.least and others[-1] in up:  # The last one is the replacement.
            return Change(spec.name, ChangeReason.MAINTENANCE, stop=node)
        return None

    def _change_interval_ms(self) -> int:
        """Return the minimum interval between load-driven changes.

        By default it grows with the start time, because an instance must start and warm up before its effect
        on the load is visible.
        """
        if self._spec.change_every_ms is not None:
            return self._spec.change_every_ms
        starts_ms = (worker.starts_ms.get(self._spec.name, 0) for worker in self._view.workers.values())
        after_ms = CHANGE_INTERVAL_FACTOR * max(starts_ms, default=0)
        return min(max(MIN_CHANGE_INTERVAL_MS, after_ms), MAX_CHANGE_INTERVAL_MS)

    def urgent_changes(self) -> Iterator[Change]:
        """Yield the changes that replace lost instances and then raise the pool to its minimum size."""
        free, recently_failed, at_ms = self.free(), self._free_after_failure(), self._view.at_ms
        missing = self._spec.least - len(self.working)
        for node, reason in self.broken.items():
            # A failed instance is also retried on its own node.
            has_failed = self._state_on(node) is InstanceState.FAILED
            if places := free or (recently_failed if missing > 0 and not has_failed else []):
                missing -= 1
                yield Change(
                    self._spec.name,
                    ChangeReason.LOST,
                    start=places.pop(0),
                    stop=node,
                    not_again_until_ms=at_ms + self._spec.hierarchy.failure_timeout_ms if has_failed else 0,
                    because=reason,
                )
        # Failed instances that could not move stay assigned. Up to the maximum, others are tried beside them.
        for _ in range(min(missing, self._spec.most - len(self._placed))):
            if places := free or recently_failed:
                yield Change(self._spec.name, ChangeReason.MISSING, start=places.pop(0))

    def _loss_reason(self, node: NodeId) -> Text:
        """Return why the instance assigned to `node` is lost, or "" if it runs or is about to."""
        worker, state = self._view.workers.get(node), self._state_on(node)
        if worker is None or not worker.heard:
            return message("instance-unheard", node=node)
        if node in self._pool_state.not_on:
            return message("instance-stopped", node=node)
        if state is None:
            return message("instance-unconfigured", node=node)
        if worker.resting and state is InstanceState.DOWN:
            return message("instance-in-maintenance", node=node)
        if state is InstanceState.FAILED:
            return message(
                "instance-failed", node=node, why=worker.why.get(self._spec.name, message("reason-unknown"))
            )
        return ""

    def _state_on(self, node: NodeId) -> InstanceState | None:
        worker = self._view.workers.get(node)
        return worker.instances.get(self._spec.name) if worker is not None and worker.heard else None

    def _is_settled(self) -> bool:
        """Return whether the last change is complete: all assigned instances are up and no others run."""
        states = {
            node: worker.instances.get(self._spec.name)
            for node, worker in self._view.workers.items()
            if worker.heard
        }
        return all(states.get(node) is InstanceState.UP for node in self._placed) and not any(
            state in _ACTIVE_STATES for node, state in states.items() if node not in self._placed
        )

    def free(self) -> list[NodeId]:
        """Return the nodes that could run an instance and have had no recent failure, best first."""
        failed_on = dict(self._pool_state.failed_on)
        able = filter(self._could_take, self._spec.nodes)
        return sorted(
            (node for node in able if node not in failed_on), key=partial(self._placement_key, self._zones())
        )

    def _free_after_failure(self) -> list[NodeId]:
        """Return the nodes that could run an instance except for a recent failure, oldest failure first."""
        return [
            node
            for node, _ in sorted(self._pool_state.failed_on, key=lambda entry: entry[1])
            if node in self._spec.nodes and self._could_take(node)
        ]

    def _could_take(self, node: NodeId) -> bool:
        worker = self._view.workers.get(node)
        if worker is None or not worker.heard or worker.resting:
            return False
        if node in self._placed or node in self._pool_state.not_on:
            return False
        roll = self._pool_state.roll
        if roll is not None and node == roll.now and (roll.program or not roll.halted):
            return False  # After a halt, the program may have left the node half updated.
        if self._state_on(node) in (None, InstanceState.UNKNOWN, InstanceState.FAILED):
            return False
        free = worker.memory_free_mib
        return (
            _is_up(self._spec, worker)
            or free is None
            or free - self._reserved_mib[node] >= self._spec.memory_mib
        )

    def _zones(self) -> Counter[str]:
        """Count the working instances in each availability zone."""
        return Counter(self._view.workers[node].zone for node in self.working)

    def _placement_key(self, zones: Counter[str], node: NodeId) -> tuple[bool, int, int, float, int]:
        """Return the sort key of a node as a place for a new instance.

        Prefer, in this order: a node that already runs an instance, the zone with the fewest instances, the
        least reserved memory, the lowest CPU load, and the configuration order.
        """
        worker = self._view.workers[node]
        zone = zones[worker.zone]
        cpu = _UNKNOWN_CPU if worker.cpu is None else round(worker.cpu, 1)
        return (
            not _is_up(self._spec, worker),
            zone,
            self._reserved_mib[node],
            cpu,
            self._spec.nodes.index(node),
        )

    def _find_rebalancing_move(self, free: list[NodeId]) -> tuple[NodeId, NodeId] | None:
        """Return a (source, target) move that lowers the peak CPU load enough, or None if there is none.

        The source is the busiest node of all, and only if it runs an instance of this pool.
        """
        cpu_loads = {
            node: worker.cpu for node, worker in self._view.workers.items() if worker.cpu is not None
        }
        busiest = max(cpu_loads, key=lambda node: cpu_loads[node], default=None)
        share = self._view.workers[busiest].shares.get(self._spec.name) if busiest in self._placed else None
        if busiest is None or share is None:
            return None
        peak_after = {
            node: max(cpu_loads[node] + share, cpu_loads[busiest] - share)
            for node in free
            if node in cpu_loads
        }
        best = min(peak_after, key=lambda node: peak_after[node], default=None)
        if best is None or peak_after[best] > cpu_loads[busiest] * (1 - MIN_MOVE_GAIN):
            return None
        return busiest, best

    def _least_needed(self) -> NodeId:
        """Return the node whose instance to stop first: the busiest in the zone with the most instances."""
        zones = self._zones()

        def order(node: NodeId) -> tuple[int, float, int]:
            worker = self._view.workers[node]
            return zones[worker.zone], worker.cpu or 0.0, self._spec.nodes.index(node)

        return max(self.working, key=order)


def _has_lasted(since_ms: int | None, for_ms: int, at_ms: int) -> bool:
    return since_ms is not None and at_ms - since_ms >= for_ms
