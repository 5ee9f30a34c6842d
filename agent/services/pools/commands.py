"""Pure functions that apply an operator's command to a pool's state and describe pool changes."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from dataclasses import replace

from agent.core.ids import NodeId
from agent.core.phrases import Phrase, Words, say
from agent.pools.model import Mode, PoolSpec
from agent.pools.planner import Change
from agent.pools.reports import Order
from agent.pools.state import PoolState, Roll

# The new pool state and a description of the change, or None and the reason for rejecting the command.
_Answer = tuple[PoolState | None, Words]


def ordered(
    spec: PoolSpec, page: PoolState, order: Order, at_ms: int, *, lost: Sequence[NodeId] = ()
) -> _Answer:
    """Apply an operator's command to a pool, and return the new state (None if rejected) and a message.

    `lost` lists the nodes that should run an instance but whose instance has failed or is unreachable.
    """
    node = NodeId(order.node) if order.node is not None else None
    match order.do:
        case "start":
            return _start(spec, page, at_ms) if node is None else _start_on(spec, page, node, lost)
        case "stop":
            return _stop(spec, page, node, with_all=order.with_all)
        case "mode":
            return _mode(spec, page, order, at_ms)
        case "roll":
            return _roll(spec, page, order, at_ms)
        case "end-roll" if page.roll is None:
            return None, say("roll-absent", pool=spec.name)
        case "end-roll":
            return replace(page, roll=None), say("roll-ended", pool=spec.name)
    return None, say("pool-order-unknown", command=order.do)


def _start(spec: PoolSpec, page: PoolState, at_ms: int) -> _Answer:
    runs = page.runs or page.resumes_on or ()
    if page.mode_at(spec, at_ms) is Mode.MANUAL and not runs and page.resumes_on is None:
        return None, say("pool-needs-node", pool=spec.name)
    page = replace(page, stopped=False, denied=(), runs=runs, resumes_on=None)
    if page.not_on:
        return page, say("pool-runs-but", pool=spec.name, nodes=list(page.not_on))
    return page, say("pool-runs", pool=spec.name)


def _start_on(spec: PoolSpec, page: PoolState, node: NodeId, lost: Sequence[NodeId]) -> _Answer:
    was_stopped, not_on = node in page.not_on, tuple(other for other in page.not_on if other != node)
    page = replace(page, stopped=False, resumes_on=None, not_on=not_on)
    if node in page.runs:
        return page, say("pool-there-already", pool=spec.name, node=node)
    if len(page.runs) >= spec.most and lost:
        runs = tuple(other for other in page.runs if other != lost[0])
        text = say("pool-starts-instead", pool=spec.name, node=node, lost=lost[0])
        return replace(page, runs=(*runs, node)), text
    full = say("pool-full-one" if spec.most == 1 else "pool-full", most=spec.most)
    if len(page.runs) >= spec.most and was_stopped:
        return page, say("pool-may-run", pool=spec.name, node=node, full=full)
    if len(page.runs) >= spec.most:
        return None, say("pool-at-maximum", full=full)
    return replace(page, runs=(*page.runs, node)), say("pool-starts", pool=spec.name, node=node)


def _stop(spec: PoolSpec, page: PoolState, node: NodeId | None, *, with_all: bool) -> _Answer:
    if node is None:
        if with_all and page.stopped:
            return page, say("pool-stopped-already", pool=spec.name)
        resumes_on = page.runs if with_all else None
        page = replace(page, stopped=True, runs=(), roll=None, resumes_on=resumes_on)
        return page, say("pool-stops", pool=spec.name)
    others = tuple(other for other in page.not_on if other != node)
    resumes_on = page.resumes_on and tuple(other for other in page.resumes_on if other != node)
    runs = tuple(other for other in page.runs if other != node)
    page = replace(page, runs=runs, resumes_on=resumes_on, not_on=(*others, node))
    return page, say("pool-stops-on", pool=spec.name, node=node)


def _mode(spec: PoolSpec, page: PoolState, order: Order, at_ms: int) -> _Answer:
    mode = next((candidate for candidate in Mode if candidate.value == order.mode), None)
    until_ms = at_ms + round(order.for_s * 1_000) if order.for_s else 0
    if mode is None:
        return None, say("unknown-pool-mode", mode=str(order.mode))
    text = say(f"pool-mode-{mode.value}", pool=spec.name)
    return replace(page, mode=mode, mode_until_ms=until_ms, denied=()), text


def _roll(spec: PoolSpec, page: PoolState, order: Order, at_ms: int) -> _Answer:
    if page.is_rolling:
        return None, say("roll-in-progress", pool=spec.name)
    if not page.runs:
        return None, say("pool-empty", pool=spec.name)
    try:
        is_absolute = not order.program or shlex.split(order.program)[0].startswith("/")
    except (IndexError, ValueError):
        is_absolute = False
    if not is_absolute:
        return None, say("roll-bad-program", program=order.program[:60])
    spares = [node for node in spec.nodes if order.program and node not in page.runs]
    remaining, settle_ms = (*page.runs, *spares), round(order.settle_s * 1_000)
    roll = Roll(number=at_ms, left=remaining, program=order.program, settle_ms=settle_ms)
    text = say("roll-begun", pool=spec.name, turns=list(page.runs))
    if spares:
        text = say("roll-spares", first=text, nodes=spares)
    return replace(page, roll=roll), text


def progress(page: PoolState, silent: Collection[NodeId] = (), unready: Sequence[NodeId] = ()) -> str:
    """Return a one-line status of a pool's rolling change, or "" if there is none.

    `unreachable` lists the workers that have stopped reporting, and `unready` those whose instance cannot
    serve clients yet. The status of a halted change starts with "halted: ", on which the CLI's messages rely.
    """
    roll = page.roll
    if roll is None:
        return ""
    if roll.halted:
        return f"halted: {roll.halted}"
    remaining = f"nodes remaining: {len(roll.left)}"
    if roll.now in silent:
        return f"waiting for unreachable worker {roll.now} at the {roll.step.value} step; {remaining}"
    if roll.now is None:
        return f"waiting until {', '.join(unready)} can serve clients; {remaining}" if unready else remaining
    return f"{roll.step.value} step on {roll.now}; {remaining}"


def told(change: Change) -> Phrase:
    """Return a message that says which instance starts, stops or moves, and why."""
    pool, reason = change.pool, change.because or say(f"pool-for-{change.why.value}")
    if change.start is not None and change.stop is not None:
        return say("instance-moves", pool=pool, start=change.start, stop=change.stop, why=reason)
    if change.start is not None:
        return say("instance-starts", pool=pool, node=change.start, why=reason)
    return say("instance-stops", pool=pool, node=str(change.stop), why=reason)


def done_for(order: Order, what: Words) -> Phrase:
    """Return the notice text for an executed pool command, including the user who gave it, if known."""
    command = f"pool {order.do}"
    return say(
        "about", what=say("asked-by", what=command, user=order.user) if order.user else command, why=what
    )
