"""What an operator's word makes of a pool, and what people are told of a change."""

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

_Answer = tuple[
    PoolState | None, Words
]  # the page after it, and what it does; None: it can't be done, and why


def ordered(
    spec: PoolSpec, page: PoolState, order: Order, at_ms: int, *, lost: Sequence[NodeId] = ()
) -> _Answer:
    """What an operator's word makes of a pool; `lost`: where an instance belongs and is none."""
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
    was_stopped, not_on = node in page.not_on, tuple(each for each in page.not_on if each != node)
    page = replace(page, stopped=False, resumes_on=None, not_on=not_on)
    if node in page.runs:
        return page, say("pool-there-already", pool=spec.name, node=node)
    if len(page.runs) >= spec.most and lost:
        runs = tuple(each for each in page.runs if each != lost[0])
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
    others = tuple(each for each in page.not_on if each != node)
    resumes_on = page.resumes_on and tuple(each for each in page.resumes_on if each != node)
    runs = tuple(each for each in page.runs if each != node)
    page = replace(page, runs=runs, resumes_on=resumes_on, not_on=(*others, node))
    return page, say("pool-stops-on", pool=spec.name, node=node)


def _mode(spec: PoolSpec, page: PoolState, order: Order, at_ms: int) -> _Answer:
    mode = next((each for each in Mode if each.value == order.mode), None)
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
    left, settle_ms = (*page.runs, *spares), round(order.settle_s * 1_000)
    roll = Roll(number=at_ms, left=left, program=order.program, settle_ms=settle_ms)
    text = say("roll-begun", pool=spec.name, turns=list(page.runs))
    if spares:
        text = say("roll-spares", first=text, nodes=spares)
    return replace(page, roll=roll), text


def progress(page: PoolState, silent: Collection[NodeId] = (), unready: Sequence[NodeId] = ()) -> str:
    """How far a rolling change is; `silent`: workers that aren't heard; `unready`: without clients."""
    roll = page.roll
    if roll is None:
        return ""
    if roll.halted:
        return f"halted: {roll.halted}"
    left = f"{len(roll.left)} left"
    if roll.now in silent:
        return f"{roll.now} isn't heard: waits for it at {roll.step.value}, {left}"
    if roll.now is None:
        return f"waits until {', '.join(unready)} can take clients, {left}" if unready else left
    return f"{roll.step.value} on {roll.now}, {left}"


def told(change: Change) -> Phrase:
    """What it is, and why."""
    pool, why = change.pool, change.because or say(f"pool-for-{change.why.value}")
    if change.start is not None and change.stop is not None:
        return say("instance-moves", pool=pool, start=change.start, stop=change.stop, why=why)
    if change.start is not None:
        return say("instance-starts", pool=pool, node=change.start, why=why)
    return say("instance-stops", pool=pool, node=str(change.stop), why=why)


def done_for(order: Order, what: Words) -> Phrase:
    """The event of an order that was carried out."""
    verb = f"pool {order.do}"
    return say("about", what=say("asked-by", what=verb, user=order.user) if order.user else verb, why=what)
