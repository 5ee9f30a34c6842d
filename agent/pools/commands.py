"""Pure functions that apply an operator's command to a pool's state and describe pool changes."""

import shlex
from collections.abc import Collection, Sequence
from dataclasses import replace

from agent.api.reports.pools import Order
from agent.core.ids import NodeId
from agent.core.messages import shorten_reason
from agent.core.text.durations import format_length, format_wait_ms
from agent.core.text.phrases import Phrase, Text, message
from agent.plan.pools.maintenance import PoolMaintenance
from agent.plan.pools.model import Mode, PoolSpec
from agent.plan.pools.planner import Change
from agent.plan.pools.rolling import health_time_left_ms
from agent.plan.pools.state import PoolState, Roll, Step

MAINTENANCE = "maintenance"
DEFAULT_MAINTENANCE_MS = 4 * 3_600_000

# The new pool state and a description of the change, or None and the reason for rejecting the command.
_CommandResult = tuple[PoolState | None, Text]


def apply_command(
    spec: PoolSpec,
    state: PoolState,
    order: Order,
    at_ms: int,
    *,
    lost: Sequence[NodeId] = (),
    unhealthy: Collection[NodeId] = (),
) -> _CommandResult:
    """Apply an operator's command to a pool, and return the new state (None if rejected) and a message.

    `lost` lists the nodes that should run an instance but whose instance has failed or is unreachable.
    `unhealthy` lists those whose instance fails the health check of a load balancer.
    """
    node = NodeId(order.node) if order.node is not None else None
    match order.do:
        case "start" | "roll" if state.maintenance and (state.maintenance.stops or order.do == "roll"):
            return None, message("pool-maintenance-blocks", pool=spec.name)
        case "start":
            return _start(spec, state, at_ms) if node is None else _start_on(spec, state, node, lost)
        case "stop":
            return _stop(spec, state, node, with_all=order.with_all)
        case "mode":
            return _set_mode(spec, state, order, at_ms)
        case "maintenance":
            return _maintain(spec, state, order, at_ms)
        case "roll":
            return _start_roll(spec, state, order, at_ms, unhealthy=unhealthy)
        case "end-roll" if state.roll is None:
            return None, message("roll-absent", pool=spec.name)
        case "end-roll":
            return replace(state, roll=None), message("roll-ended", pool=spec.name)
    return None, message("pool-order-unknown", command=order.do)


def _start(spec: PoolSpec, state: PoolState, at_ms: int) -> _CommandResult:
    runs = state.runs or state.resumes_on or ()
    if state.mode_at(spec, at_ms) is Mode.MANUAL and not runs and state.resumes_on is None:
        return None, message("pool-needs-node", pool=spec.name)
    state = replace(state, stopped=False, denied=(), runs=runs, resumes_on=None)
    if state.not_on:
        return state, message("pool-runs-but", pool=spec.name, nodes=list(state.not_on))
    return state, message("pool-runs", pool=spec.name)


def _start_on(spec: PoolSpec, state: PoolState, node: NodeId, lost: Sequence[NodeId]) -> _CommandResult:
    was_stopped, not_on = node in state.not_on, tuple(other for other in state.not_on if other != node)
    state = replace(state, stopped=False, resumes_on=None, not_on=not_on)
    if node in state.runs:
        return state, message("pool-there-already", pool=spec.name, node=node)
    if len(state.runs) >= spec.most and lost:
        runs = tuple(other for other in state.runs if other != lost[0])
        text = message("pool-starts-instead", pool=spec.name, node=node, lost=lost[0])
        return replace(state, runs=(*runs, node)), text
    full = message("pool-full-one" if spec.most == 1 else "pool-full", most=spec.most)
    if len(state.runs) >= spec.most and was_stopped:
        return state, message("pool-may-run", pool=spec.name, node=node, full=full)
    if len(state.runs) >= spec.most:
        return None, message("pool-at-maximum", full=full)
    return replace(state, runs=(*state.runs, node)), message("pool-starts", pool=spec.name, node=node)


def _stop(spec: PoolSpec, state: PoolState, node: NodeId | None, *, with_all: bool) -> _CommandResult:
    if node is None:
        if with_all and state.stopped:
            return state, message("pool-stopped-already", pool=spec.name)
        resumes_on = state.runs if with_all else None
        state = replace(state, stopped=True, runs=(), roll=None, resumes_on=resumes_on)
        return state, message("pool-stops", pool=spec.name)
    others = tuple(other for other in state.not_on if other != node)
    resumes_on = state.resumes_on and tuple(other for other in state.resumes_on if other != node)
    runs = tuple(other for other in state.runs if other != node)
    state = replace(state, runs=runs, resumes_on=resumes_on, not_on=(*others, node))
    return state, message("pool-stops-on", pool=spec.name, node=node)


def _set_mode(spec: PoolSpec, state: PoolState, order: Order, at_ms: int) -> _CommandResult:
    mode = next((candidate for candidate in Mode if candidate.value == order.mode), None)
    until_ms = at_ms + round(order.for_s * 1_000) if order.for_s else 0
    if mode is None:
        return None, message("unknown-pool-mode", mode=str(order.mode))
    text = message(f"pool-mode-{mode.value}", pool=spec.name)
    return replace(state, mode=mode, mode_until_ms=until_ms, denied=()), text


def maintenance_after(order: Order, current: PoolMaintenance | None, at_ms: int) -> PoolMaintenance | None:
    """Return the maintenance that results from a command. Options that it omits keep their values."""
    if order.for_s == 0:
        return None
    current = current or PoolMaintenance(until_ms=at_ms + DEFAULT_MAINTENANCE_MS)
    return PoolMaintenance(
        until_ms=current.until_ms if order.for_s is None else at_ms + round(order.for_s * 1_000),
        why=shorten_reason(order.why) or current.why,
        stops=order.vacate or current.stops,
    )


def _maintain(spec: PoolSpec, state: PoolState, order: Order, at_ms: int) -> _CommandResult:
    maintenance = maintenance_after(order, state.maintenance, at_ms)
    if maintenance is None:
        text = message(
            "pool-maintenance-ended" if state.maintenance else "pool-maintenance-absent", pool=spec.name
        )
        return replace(state, maintenance=None), text
    if state.is_rolling:
        return None, message("roll-in-progress", pool=spec.name)
    text = message(
        "pool-maintenance-stops" if maintenance.stops else "pool-maintenance-begun",
        pool=spec.name,
        duration=format_wait_ms(maintenance.until_ms - at_ms),
    )
    return replace(state, maintenance=maintenance), text


def _start_roll(
    spec: PoolSpec, state: PoolState, order: Order, at_ms: int, *, unhealthy: Collection[NodeId]
) -> _CommandResult:
    if state.is_rolling:
        return None, message("roll-in-progress", pool=spec.name)
    if not state.runs:
        return None, message("pool-empty", pool=spec.name)
    try:
        is_absolute = not order.program or shlex.split(order.program)[0].startswith("/")
    except IndexError, ValueError:
        is_absolute = False
    if not is_absolute:
        return None, message("roll-bad-program", program=order.program[:60])
    spares = [node for node in spec.nodes if order.program and node not in state.runs]
    remaining, settle_ms = (*state.runs, *spares), round(order.settle_s * 1_000)
    roll = Roll(number=at_ms, left=remaining, program=order.program, settle_ms=settle_ms)
    turns = sorted(state.runs, key=lambda node: node not in unhealthy)  # The order of `rolling.advance`.
    text = message("roll-begun", pool=spec.name, turns=turns)
    if spares:
        text = message("roll-spares", first=text, nodes=spares)
    return replace(state, roll=roll), text


def progress(
    spec: PoolSpec,
    state: PoolState,
    at_ms: int,
    unreachable: Collection[NodeId] = (),
    *,
    unready: Sequence[NodeId] = (),
) -> str:
    """Return a one-line status of a pool's rolling change, or "" if there is none.

    `unreachable` lists the workers that have stopped reporting, and `unready` those whose instance cannot
    serve clients yet. The status of a halted change starts with "halted: ", on which the CLI's messages rely.
    """
    roll = state.roll
    if roll is None:
        return ""
    if roll.halted:
        return f"halted: {roll.halted}"
    remaining = f"nodes remaining: {len(roll.left)}"
    if roll.now in unreachable:
        return f"waiting for unreachable worker {roll.now} at the {roll.step.value} step; {remaining}"
    if roll.now is None:
        return f"waiting until {', '.join(unready)} can serve clients; {remaining}" if unready else remaining
    if roll.step is Step.START:
        left = format_length(max(0, health_time_left_ms(spec, roll, at_ms)) // 1_000, decimals=0)
        return (
            f"waiting for the instance on {roll.now} to start and pass its health checks; the change halts "
            f"in {left} if it does not (roll_health_timeout); {remaining}"
        )
    if roll.step is Step.SETTLE:
        left = format_length(max(0, roll.since_ms + roll.settle_ms - at_ms) // 1_000, decimals=0)
        return f"waiting for the instance on {roll.now} to stay up for another {left}; {remaining}"
    return f"{roll.step.value} step on {roll.now}; {remaining}"


def describe_change(change: Change) -> Phrase:
    """Return a message that says which instance starts, stops or moves, and why."""
    pool, reason = change.pool, change.because or message(f"pool-for-{change.why.value}")
    if change.start is not None and change.stop is not None:
        return message("instance-moves", pool=pool, start=change.start, stop=change.stop, why=reason)
    if change.start is not None:
        return message("instance-starts", pool=pool, node=change.start, why=reason)
    return message("instance-stops", pool=pool, node=str(change.stop), why=reason)


def describe_command(order: Order, outcome: Text) -> Phrase:
    """Return the notice text for an executed pool command, including the user who gave it, if known."""
    command = f"pool {order.do}"
    return message(
        "about",
        what=message("asked-by", what=command, user=order.user) if order.user else command,
        why=outcome,
    )
