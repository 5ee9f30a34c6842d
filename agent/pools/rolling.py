"""A change that goes through a pool, one instance after the other: stop, run a program there, start, settle.

Keeps: never fewer than `least` instances are up for it, by one more elsewhere if need be; one that fails its
load balancer's check isn't up, and comes first. It halts at the first failure, and says where.
A program runs on every node of the pool, or a later instance would be of the version before; nodes without
one come last, for they may have to take the place of one that it breaks.
What is done and left is on the page: whoever plans next goes on with it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from agent.core.ids import NodeId
from agent.core.phrases import Phrase, say
from agent.pools.model import InstanceState, PoolSpec, Worker
from agent.pools.state import PoolState, Roll, Step

AWAY_FOR_MS = 900_000  # a worker that isn't heard for so long amid its turn: its program may restart it
STARTS_WITHIN_MS = 3_600_000


@dataclass(frozen=True, kw_only=True)
class Look:
    """At the nodes of one pool."""

    at_ms: int
    workers: Mapping[NodeId, Worker]
    free: Sequence[NodeId]  # that could take one instance more
    down: Collection[NodeId] = ()  # whose instance runs, and fails a load balancer's check


@dataclass(frozen=True)
class Halt:
    """The change can't continue."""

    page: PoolState
    roll: Roll
    why: Phrase

    def noted(self, why: str) -> PoolState:
        """The page from then on; `why`: in English, as every version reads it."""
        return replace(self.page, roll=replace(self.roll, halted=why))


def go_on(spec: PoolSpec, page: PoolState, look: Look) -> PoolState | Halt:
    """The next thing to do, if it is time for one."""
    roll = page.roll
    if roll is None or roll.halted:
        return page
    if roll.now is None:
        return _next_turn(spec, page, roll, look)
    worker = look.workers.get(roll.now)
    if roll.now in page.not_on and not roll.is_spare:
        return Halt(page, roll, say("halt-stopped", node=roll.now))
    for_ms = look.at_ms - roll.since_ms
    if worker is None or not worker.heard:
        is_lost = worker is None or (worker.silent_ms or for_ms) > AWAY_FOR_MS  # 0: it was never heard here
        return Halt(page, roll, say("node-lost", node=roll.now)) if is_lost else page
    state = worker.instances.get(spec.name, InstanceState.DOWN)
    if state is InstanceState.FAILED:
        return Halt(page, roll, say("halt-stuck" if roll.step is Step.STOP else "halt-failed", node=roll.now))
    if roll.step in (Step.START, Step.SETTLE) and roll.now not in page.runs:
        return _turn_over(page, roll)  # it was replaced meanwhile
    if roll.step is Step.START and state is not InstanceState.UP and for_ms > STARTS_WITHIN_MS:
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
        case Step.SETTLE, InstanceState.STARTING | InstanceState.DOWN:  # it is repaired in place
            return _step(page, roll, Step.START, at_ms)
    return page


def ran(page: PoolState, node: NodeId, trouble: str, at_ms: int) -> PoolState | Halt:
    """The program has ended on a node."""
    roll = page.roll
    if roll is None or roll.now != node or roll.step is not Step.RUN or roll.halted:
        return page
    if trouble:
        return Halt(page, roll, say("halt-program", node=node, why=trouble))
    return _turn_over(page, roll) if roll.is_spare else _start(page, roll, at_ms)


def _next_turn(spec: PoolSpec, page: PoolState, roll: Roll, look: Look) -> PoolState | Halt:
    roll = replace(roll, left=tuple(node for node in roll.left if node in page.runs or roll.program))
    turns = [node for node in roll.left if node in page.runs and node != roll.extra]
    if not turns:
        return _next_spare(page, roll, look)
    known = [look.workers[node] for node in page.runs if node in look.workers]
    states = [each.instances.get(spec.name) if each.heard else None for each in known]
    if InstanceState.FAILED in states:
        return Halt(page, roll, say("halt-has-failed", node=known[states.index(InstanceState.FAILED)].node))
    up = [state for state in states if state is InstanceState.UP]
    heard = {each.node for each in known if each.heard}
    unused = [node for node in turns if node in look.down and node in heard]  # the change may repair them
    if not unused and len(up) < len(page.runs):
        return replace(page, roll=roll)  # not all are up yet
    if unused or len(up) > spec.least:
        now = (unused or turns)[0]
        rest = tuple(node for node in page.runs if node != now)
        return _step(replace(page, runs=rest), replace(roll, now=now), Step.STOP, look.at_ms)
    if look.free:
        return replace(page, runs=(*page.runs, look.free[0]), roll=replace(roll, extra=look.free[0]))
    cure = say("add-a-node")
    if page.not_on:
        cure = say("free-a-node", pool=spec.name, node=page.not_on[0])
    return Halt(page, roll, say("halt-no-room", least=spec.least, remedy=cure))


def _next_spare(page: PoolState, roll: Roll, look: Look) -> PoolState | Halt:
    """All instances are changed, and the one that ran meanwhile goes: the program alone is left to run."""
    page = replace(page, runs=tuple(node for node in page.runs if node != roll.extra))
    left = [node for node in roll.left if node not in page.runs]
    if not left:
        return replace(page, roll=None)
    heard = [node for node in left if node in look.workers and look.workers[node].heard]
    if not heard:
        silent_ms = look.workers[left[0]].silent_ms if left[0] in look.workers else 0
        if (silent_ms or look.at_ms - roll.since_ms) <= AWAY_FOR_MS:
            return page
        return Halt(page, roll, say("halt-unheard", node=left[0]))
    return _step(page, replace(roll, now=heard[0], extra=None, is_spare=True), Step.STOP, look.at_ms)


def _step(page: PoolState, roll: Roll, step: Step, at_ms: int) -> PoolState:
    return replace(page, roll=replace(roll, step=step, since_ms=at_ms))


def _turn_over(page: PoolState, roll: Roll) -> PoolState:
    left = tuple(node for node in roll.left if node != roll.now)
    return replace(page, roll=replace(roll, now=None, left=left, is_spare=False))


def _start(page: PoolState, roll: Roll, at_ms: int) -> PoolState:
    assert roll.now is not None, roll
    return _step(replace(page, runs=(*page.runs, roll.now)), roll, Step.START, at_ms)
