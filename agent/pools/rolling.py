"""Rolling update of a pool: for each instance in turn, stop it, run a program, start it and let it settle.

Invariants:
- The update never leaves fewer instances up than the pool's minimum. If necessary, it starts a temporary
  extra instance on another node.
- An instance that fails its load balancer's health check does not count as up, and is updated first.
- The update halts at the first failure and reports the node.
- The program runs on every node of the pool, or an instance started later would have the old version. Nodes
  without an instance come last, because they may have to replace an instance that the program breaks.
- All progress is stored in `PoolState`, so the next coordinator can resume the update.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from agent.core.ids import NodeId
from agent.core.phrases import Phrase, say
from agent.pools.model import InstanceState, PoolSpec, Worker
from agent.pools.state import PoolState, Roll, Step

# How long a worker may be unreachable during its turn, because the program may reboot it.
AWAY_FOR_MS = 900_000
STARTS_WITHIN_MS = 3_600_000


@dataclass(frozen=True, kw_only=True)
class Look:
    """The observed state of a pool's nodes, which is the input to one step of a rolling update."""

    at_ms: int
    workers: Mapping[NodeId, Worker]
    free: Sequence[NodeId]  # nodes that could run an additional instance
    down: Collection[NodeId] = ()  # nodes whose instance runs but fails a load balancer's health check


@dataclass(frozen=True)
class Halt:
    """The result of a rolling update step that failed, with the reason why the update cannot continue."""

    page: PoolState
    roll: Roll
    why: Phrase

    def noted(self, why: str) -> PoolState:
        """Return the pool state with the update marked as halted.

        `reason` is plain English text, so that an agent of any version can display it.
        """
        return replace(self.page, roll=replace(self.roll, halted=why))


def go_on(spec: PoolSpec, page: PoolState, look: Look) -> PoolState | Halt:
    """Advance the pool's rolling update if a step is due, and return the new pool state or a `Halt`."""
    roll = page.roll
    if roll is None or roll.halted:
        return page
    if roll.now is None:
        return _next_turn(spec, page, roll, look)
    worker = look.workers.get(roll.now)
    if roll.now in page.not_on and not roll.is_spare:
        return Halt(page, roll, say("halt-stopped", node=roll.now))
    elapsed_ms = look.at_ms - roll.since_ms
    if worker is None or not worker.heard:
        # `silent_ms` is 0 if the worker has never reported to this coordinator.
        is_lost = worker is None or (worker.silent_ms or elapsed_ms) > AWAY_FOR_MS
        return Halt(page, roll, say("node-lost", node=roll.now)) if is_lost else page
    state = worker.instances.get(spec.name, InstanceState.DOWN)
    if state is InstanceState.FAILED:
        return Halt(page, roll, say("halt-stuck" if roll.step is Step.STOP else "halt-failed", node=roll.now))
    if roll.step in (Step.START, Step.SETTLE) and roll.now not in page.runs:
        return _turn_over(page, roll)  # The instance was replaced in the meantime.
    if roll.step is Step.START and state is not InstanceState.UP and elapsed_ms > STARTS_WITHIN_MS:
        return Halt(page, roll, say("halt-no-start", node=roll.now))
    return _next_step(page, roll, state, look.at_ms)


def _next_step(page: PoolState, roll: Roll, state: InstanceState, at_ms: int) -> PoolState:
    match roll.step, state:
        case Step.STOP, InstanceState.DOWN:
            return _step(page, roll, Step.RUN, at_ms) if roll.program else _start(page, roll, at_ms)
        case Step.START, InstanceState.UP:
            return _step(page, roll, Step.SETTLE, at_ms)
        case Step.SETTLE, InstanceState.UP if at_ms - roll.since_ms >= roll.settle_ms:
            return _turn_over(page, roll)
        # The instance is being recovered locally.
        case Step.SETTLE, InstanceState.STARTING | InstanceState.DOWN:
            return _step(page, roll, Step.START, at_ms)
    return page


def ran(page: PoolState, node: NodeId, trouble: str, at_ms: int) -> PoolState | Halt:
    """Advance the rolling update after its program has exited on `node`, or halt it if `error` is set."""
    roll = page.roll
    if roll is None or roll.now != node or roll.step is not Step.RUN or roll.halted:
        return page
    if trouble:
        return Halt(page, roll, say("halt-program", node=node, why=trouble))
    return _turn_over(page, roll) if roll.is_spare else _start(page, roll, at_ms)


def _next_turn(spec: PoolSpec, page: PoolState, roll: Roll, look: Look) -> PoolState | Halt:
    """Select the next instance to update, or first add an extra instance if the pool is at its minimum."""
    roll = replace(roll, left=tuple(node for node in roll.left if node in page.runs or roll.program))
    remaining = [node for node in roll.left if node in page.runs and node != roll.extra]
    if not remaining:
        return _next_spare(page, roll, look)
    workers = [look.workers[node] for node in page.runs if node in look.workers]
    states = [worker.instances.get(spec.name) if worker.heard else None for worker in workers]
    if InstanceState.FAILED in states:
        return Halt(page, roll, say("halt-has-failed", node=workers[states.index(InstanceState.FAILED)].node))
    up = [state for state in states if state is InstanceState.UP]
    reachable = {worker.node for worker in workers if worker.heard}
    # The update may repair these instances.
    unhealthy = [node for node in remaining if node in look.down and node in reachable]
    if not unhealthy and len(up) < len(page.runs):
        return replace(page, roll=roll)  # Wait until all instances are up.
    if unhealthy or len(up) > spec.least:
        selected = (unhealthy or remaining)[0]
        rest = tuple(node for node in page.runs if node != selected)
        return _step(replace(page, runs=rest), replace(roll, now=selected), Step.STOP, look.at_ms)
    if look.free:
        return replace(page, runs=(*page.runs, look.free[0]), roll=replace(roll, extra=look.free[0]))
    suggestion = say("add-a-node")
    if page.not_on:
        suggestion = say("free-a-node", pool=spec.name, node=page.not_on[0])
    return Halt(page, roll, say("halt-no-room", least=spec.least, remedy=suggestion))


def _next_spare(page: PoolState, roll: Roll, look: Look) -> PoolState | Halt:
    """Remove the temporary extra instance, and select the next node without an instance to run the program.

    Call this once all instances are updated. It ends the rolling update when no node is left.
    """
    page = replace(page, runs=tuple(node for node in page.runs if node != roll.extra))
    remaining = [node for node in roll.left if node not in page.runs]
    if not remaining:
        return replace(page, roll=None)
    reachable = [node for node in remaining if node in look.workers and look.workers[node].heard]
    if not reachable:
        silent_ms = look.workers[remaining[0]].silent_ms if remaining[0] in look.workers else 0
        if (silent_ms or look.at_ms - roll.since_ms) <= AWAY_FOR_MS:
            return page
        return Halt(page, roll, say("halt-unheard", node=remaining[0]))
    return _step(page, replace(roll, now=reachable[0], extra=None, is_spare=True), Step.STOP, look.at_ms)


def _step(page: PoolState, roll: Roll, step: Step, at_ms: int) -> PoolState:
    return replace(page, roll=replace(roll, step=step, since_ms=at_ms))


def _turn_over(page: PoolState, roll: Roll) -> PoolState:
    left = tuple(node for node in roll.left if node != roll.now)
    return replace(page, roll=replace(roll, now=None, left=left, is_spare=False))


def _start(page: PoolState, roll: Roll, at_ms: int) -> PoolState:
    assert roll.now is not None, roll
    return _step(replace(page, runs=(*page.runs, roll.now)), roll, Step.START, at_ms)
