"""Rolling update of a pool: for each instance in turn, stop it, run a program, start it and let it settle.

Invariants:
- The update never leaves fewer instances up than the pool's minimum. If necessary, it starts a temporary
  extra instance on another node.
- An instance that fails its load balancer's health check does not count as up, and is updated first.
- The update halts at the first failure and reports the node. An instance that does not serve clients within
  the health timeout has failed. The timeout does not restart if the instance is healthy only briefly.
- The program runs on every node of the pool, or an instance started later would have the old version. Nodes
  without an instance come last, because they may have to replace an instance that the program breaks.
- All progress is stored in `PoolState`, so the next coordinator can resume the update.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from agent.core.ids import NodeId
from agent.core.text.phrases import Phrase, Text, message
from agent.plan.pools.model import InstanceState, PoolSpec, Worker
from agent.plan.pools.state import PoolState, Roll, Step

# How long a worker may be unreachable during its turn, because the program may reboot it.
UNREACHABLE_TIMEOUT_MS = 900_000
# The default health timeout exceeds the start timeouts by this much, for the load balancer's checks.
HEALTH_CHECK_MS = 30_000


@dataclass(frozen=True, kw_only=True)
class PoolObservation:
    """The observed state of a pool's nodes, which is the input to one step of a rolling update."""

    at_ms: int
    workers: Mapping[NodeId, Worker]
    free: Sequence[NodeId]  # nodes that could run an additional instance
    down: Collection[NodeId] = ()  # nodes whose instance runs but fails a load balancer's health check


@dataclass(frozen=True)
class Halt:
    """The result of a rolling update step that failed, with the reason why the update cannot continue."""

    pool_state: PoolState
    roll: Roll
    reason: Phrase

    def halted_state(self, reason: str) -> PoolState:
        """Return the pool state with the update marked as halted.

        `reason` is plain English text, so that an agent of any version can display it.
        """
        return replace(self.pool_state, roll=replace(self.roll, halted=reason))


def health_timeout_ms(spec: PoolSpec) -> int:
    """Return how long a rolling update waits for an instance to start and to serve clients."""
    start_ms = sum(resource.limits.restore_ms for resource in spec.hierarchy.resources)
    return spec.roll_health_timeout_ms or start_ms + HEALTH_CHECK_MS


def health_time_left_ms(spec: PoolSpec, roll: Roll, at_ms: int) -> int:
    """Return how much of the health timeout is left in the start step. It is negative once overdue."""
    return health_timeout_ms(spec) - roll.waited_ms - (at_ms - roll.since_ms)


def advance(spec: PoolSpec, pool_state: PoolState, observation: PoolObservation) -> PoolState | Halt:
    """Advance the pool's rolling update if a step is due, and return the new pool state or a `Halt`."""
    roll = pool_state.roll
    if roll is None or roll.halted:
        return pool_state
    if roll.now is None:
        return _next_turn(spec, pool_state, roll, observation)
    worker = observation.workers.get(roll.now)
    if roll.now in pool_state.not_on and not roll.is_spare:
        return Halt(pool_state, roll, message("halt-stopped", node=roll.now))
    elapsed_ms = observation.at_ms - roll.since_ms
    if worker is None or not worker.heard:
        # `silent_ms` is 0 if the worker has never reported to this coordinator.
        is_lost = worker is None or (worker.silent_ms or elapsed_ms) > UNREACHABLE_TIMEOUT_MS
        return Halt(pool_state, roll, message("node-lost", node=roll.now)) if is_lost else pool_state
    state = worker.instances.get(spec.name, InstanceState.DOWN)
    if state is InstanceState.FAILED:
        return Halt(
            pool_state,
            roll,
            message("halt-stuck" if roll.step is Step.STOP else "halt-failed", node=roll.now),
        )
    if roll.step in (Step.START, Step.SETTLE) and roll.now not in pool_state.runs:
        return _finish_turn(pool_state, roll, observation.at_ms)  # The instance was replaced in the meantime.
    is_overdue = health_time_left_ms(spec, roll, observation.at_ms) < 0
    if roll.step is Step.START and state is not InstanceState.UP and is_overdue:
        return Halt(pool_state, roll, _unhealthy(spec, roll.now))
    return _abort_drain(spec, pool_state, roll, observation) or _next_step(
        pool_state, roll, state, observation.at_ms
    )


def _abort_drain(
    spec: PoolSpec, pool_state: PoolState, roll: Roll, observation: PoolObservation
) -> Halt | None:
    """Keep the instance that is being stopped if the failure of another takes the pool below its minimum."""
    if roll.step is not Step.STOP or roll.is_spare or roll.now is None:
        return None
    states = {
        node: worker.instances.get(spec.name) for node, worker in observation.workers.items() if worker.heard
    }
    failed = [node for node in pool_state.runs if states.get(node) is InstanceState.FAILED]
    if not failed or sum(states.get(node) is InstanceState.UP for node in pool_state.runs) >= spec.least:
        return None
    kept = replace(pool_state, runs=tuple(dict.fromkeys((*pool_state.runs, roll.now))))
    return Halt(kept, replace(roll, now=None), message("halt-has-failed", node=failed[0]))


def _unhealthy(spec: PoolSpec, node: NodeId) -> Phrase:
    return message("halt-unhealthy", node=node, seconds=health_timeout_ms(spec) // 1_000)


def _next_step(pool_state: PoolState, roll: Roll, state: InstanceState, at_ms: int) -> PoolState:
    match roll.step, state:
        case Step.STOP, InstanceState.DOWN:
            return (
                _enter_step(pool_state, roll, Step.RUN, at_ms)
                if roll.program
                else _start_instance(pool_state, roll, at_ms)
            )
        case Step.START, InstanceState.UP:
            waited_ms = roll.waited_ms + at_ms - roll.since_ms
            return _enter_step(pool_state, replace(roll, waited_ms=waited_ms), Step.SETTLE, at_ms)
        case Step.SETTLE, InstanceState.UP if at_ms - roll.since_ms >= roll.settle_ms:
            return _finish_turn(pool_state, roll, at_ms)
        # The instance is being recovered locally.
        case Step.SETTLE, InstanceState.STARTING | InstanceState.DOWN:
            return _enter_step(pool_state, roll, Step.START, at_ms)
    return pool_state


def handle_program_exit(pool_state: PoolState, node: NodeId, error: Text, at_ms: int) -> PoolState | Halt:
    """Advance the rolling update after its program has exited on `node`, or halt it if `error` is set."""
    roll = pool_state.roll
    if roll is None or roll.now != node or roll.step is not Step.RUN or roll.halted:
        return pool_state
    if error:
        return Halt(pool_state, roll, message("halt-program", node=node, why=error))
    return (
        _finish_turn(pool_state, roll, at_ms) if roll.is_spare else _start_instance(pool_state, roll, at_ms)
    )


def _next_turn(
    spec: PoolSpec, pool_state: PoolState, roll: Roll, observation: PoolObservation
) -> PoolState | Halt:
    """Select the next instance to update, or first add an extra instance if the pool is at its minimum."""
    roll = replace(roll, left=tuple(node for node in roll.left if node in pool_state.runs or roll.program))
    remaining = [node for node in roll.left if node in pool_state.runs and node != roll.extra]
    if not remaining:
        return _next_spare(pool_state, roll, observation)
    workers = [observation.workers[node] for node in pool_state.runs if node in observation.workers]
    states = [worker.instances.get(spec.name) if worker.heard else None for worker in workers]
    if InstanceState.FAILED in states:
        return Halt(
            pool_state,
            roll,
            message("halt-has-failed", node=workers[states.index(InstanceState.FAILED)].node),
        )
    up = [state for state in states if state is InstanceState.UP]
    reachable = {worker.node for worker in workers if worker.heard}
    # The update may repair these instances.
    unhealthy = [node for node in remaining if node in observation.down and node in reachable]
    if not unhealthy and len(up) < len(pool_state.runs):
        return _await_instances(spec, pool_state, roll, observation)
    if unhealthy or len(up) > spec.least:
        selected = (unhealthy or remaining)[0]
        rest = tuple(node for node in pool_state.runs if node != selected)
        return _enter_step(
            replace(pool_state, runs=rest), replace(roll, now=selected), Step.STOP, observation.at_ms
        )
    if observation.free:
        return replace(
            pool_state,
            runs=(*pool_state.runs, observation.free[0]),
            roll=replace(roll, extra=observation.free[0], since_ms=observation.at_ms),
        )
    suggestion = message("add-a-node")
    if pool_state.not_on:
        suggestion = message("free-a-node", pool=spec.name, node=pool_state.not_on[0])
    return Halt(pool_state, roll, message("halt-no-room", least=spec.least, remedy=suggestion))


def _await_instances(
    spec: PoolSpec, pool_state: PoolState, roll: Roll, observation: PoolObservation
) -> PoolState | Halt:
    """Wait between two turns until all instances are up, or halt the update if one takes too long."""
    roll = replace(roll, since_ms=roll.since_ms or observation.at_ms)
    elapsed_ms = observation.at_ms - roll.since_ms
    for node in pool_state.runs:
        worker = observation.workers.get(node)
        if worker is None or not worker.heard:
            if elapsed_ms > UNREACHABLE_TIMEOUT_MS:
                return Halt(pool_state, roll, message("node-lost", node=node))
        elif worker.instances.get(spec.name) is not InstanceState.UP and elapsed_ms > health_timeout_ms(spec):
            return Halt(pool_state, roll, _unhealthy(spec, node))
    return replace(pool_state, roll=roll)


def _next_spare(pool_state: PoolState, roll: Roll, observation: PoolObservation) -> PoolState | Halt:
    """Remove the temporary extra instance, and select the next node without an instance to run the program.

    Call this once all instances are updated. It ends the rolling update when no node is left.
    """
    pool_state = replace(pool_state, runs=tuple(node for node in pool_state.runs if node != roll.extra))
    remaining = [node for node in roll.left if node not in pool_state.runs]
    if not remaining:
        return replace(pool_state, roll=None)
    reachable = [
        node for node in remaining if node in observation.workers and observation.workers[node].heard
    ]
    if not reachable:
        silent_ms = observation.workers[remaining[0]].silent_ms if remaining[0] in observation.workers else 0
        if (silent_ms or observation.at_ms - roll.since_ms) <= UNREACHABLE_TIMEOUT_MS:
            return pool_state
        return Halt(pool_state, roll, message("halt-unheard", node=remaining[0]))
    return _enter_step(
        pool_state, replace(roll, now=reachable[0], extra=None, is_spare=True), Step.STOP, observation.at_ms
    )


def _enter_step(pool_state: PoolState, roll: Roll, step: Step, at_ms: int) -> PoolState:
    return replace(pool_state, roll=replace(roll, step=step, since_ms=at_ms))


def _finish_turn(pool_state: PoolState, roll: Roll, at_ms: int) -> PoolState:
    left = tuple(node for node in roll.left if node != roll.now)
    return replace(
        pool_state, roll=replace(roll, now=None, left=left, is_spare=False, since_ms=at_ms, waited_ms=0)
    )


def _start_instance(pool_state: PoolState, roll: Roll, at_ms: int) -> PoolState:
    assert roll.now is not None, roll
    return _enter_step(replace(pool_state, runs=(*pool_state.runs, roll.now)), roll, Step.START, at_ms)
