"""`kage pool`, and the pools that the cluster runs in `kage pools`."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping, Sequence

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport
from agent.api.reports.balancers import PoolMemberView
from agent.cli import exits
from agent.cli.common.polling import POLL_S
from agent.cli.ui.pool_warnings import NOBODY_PLANS
from agent.cli.ui.screen import Cell, Grid, Page, Row, Screen
from agent.cli.ui.terminal import print_json, tell_answer
from agent.pools.reports import InstanceView, PoolShown

STYLES = {"up": "green", "failed": "bold red", "lost": "bold red", "down": "dim"}
BEGINS_WITHIN_S = 3.0  # the node that plans looks twice a second


def show(options: Namespace) -> int:
    """Every pool that the cluster runs."""
    found = AgentClient(options.socket).run_pools()
    if options.json:
        print_json(found)
    else:
        Screen.of_stdout().show(page(found) or [Row((Cell("the cluster runs no pools", "dim"),))])
    return exits.OK


def order(options: Namespace) -> int:
    """Start or stop a pool or an instance, say who decides, or begin a rolling change."""
    client, for_s = AgentClient(options.socket), None if options.for_ms is None else options.for_ms / 1_000
    before = _shown(client, options.name) if options.do == "roll" else None
    answer = client.order_pool(
        options.name,
        options.do,
        node=options.node,
        mode=options.mode,
        for_s=for_s,
        program=options.program,
        settle_s=options.settle_ms / 1_000,
    )
    hint = "`kage pools` shows the current state"
    if answer.accepted and before is not None and (halted := _halts_at_once(client, before)):
        answer = AnswerReport(accepted=False, text=f"{before.name}: the rolling change {halted}")
        hint += f"; `kage pool end-roll {before.name}` ends the change"
        return tell_answer(answer, hint, json=options.json, refused="")
    return tell_answer(answer, hint, json=options.json)


def _shown(client: AgentClient, name: str) -> PoolShown | None:
    return next((each for each in client.run_pools() if each.name == name), None)


def _halts_at_once(client: AgentClient, before: PoolShown) -> str:
    """Why a rolling change can't take its first step; empty once it has, or if it still waits for that."""
    places, until = [each.belongs for each in before.instances], time.monotonic() + BEGINS_WITHIN_S
    while time.monotonic() < until:
        pool = _shown(client, before.name)
        if pool is not None and pool.halted:
            return pool.rolling
        if pool is None or not pool.left or [each.belongs for each in pool.instances] != places:
            break
        time.sleep(POLL_S)
    return ""


def page(found: Sequence[PoolShown], members: Mapping[str, PoolMemberView] | None = None) -> Page:
    """One table for each; `members`: as the balancer that clients ask sees them."""
    return [row for pool in found for row in (*_pool(pool, members or {}), Row())]


def _pool(pool: PoolShown, members: Mapping[str, PoolMemberView]) -> Iterator[Grid | Row]:
    up = sum(each.state == "up" for each in pool.instances)
    count = f"  {up} up ({pool.least} to {pool.most})"
    style = "green" if up >= pool.least else "bold red"
    told = "" if pool.load is None else f", load {pool.load:.0%}"
    told += ", stopped by an operator" if pool.stopped else ""
    by = f", planned by {pool.planned_by}" if pool.planned_by else f", {NOBODY_PLANS}"
    yield Row((Cell(pool.name, "bold"), Cell(count, style), Cell(f"  {pool.mode}{told}{by}", "dim")))
    if pool.rolling:
        yield Row((Cell(f"rolling change: {pool.rolling}", "yellow"),), indent=2)
    balanced = any(each.member in members for each in pool.instances)
    titles = ("NODE", "INSTANCE", *(("MEMBER", "WEIGHT", "UNDER WAY") if balanced else ()), "CPU", "FREE", "")
    lines = [
        _instance(each, _member(members.get(each.member)) if balanced else ()) for each in pool.instances
    ]
    yield Grid([[Cell(each, "dim") for each in titles], *lines], indent=2)


def _member(member: PoolMemberView | None) -> tuple[Cell, ...]:
    if member is None:
        return Cell("-"), Cell("-"), Cell("-")
    return Cell(member.state), Cell(weight(member)), Cell(under_way(member))


def weight(member: PoolMemberView) -> str:
    """How much it gets, beside others."""
    share = member.weight_percent
    return str(member.weight) if share == 100 else f"{share}% of {member.weight}"


def under_way(member: PoolMemberView) -> str:
    """Its requests."""
    return f"{member.under_way} of {member.at_once}" if member.at_once else str(member.under_way)


def _instance(each: InstanceView, member: Iterable[Cell]) -> list[Cell]:
    """A node without one has nothing in its column, or why it gets none."""
    none = "stopped" if each.stopped else "-"
    state = each.state if each.belongs or each.state not in {"down", "lost"} else none
    return [
        Cell(each.node),
        Cell(state, STYLES.get(state, "yellow")),
        *member,
        Cell("-" if each.cpu is None else f"{each.cpu:.0%}"),
        Cell("-" if each.memory_free_mib is None else f"{each.memory_free_mib} MiB"),
        Cell(each.why, "yellow"),
    ]
