"""`kage pools`, `classes`, `drain` and `rule`: the servers behind a load balancer, and who asks them."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator, Sequence

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport
from agent.api.reports.balancers import ClassView, PoolMemberView, PoolReport
from agent.cli import exits
from agent.cli.operate.pools import page as instances_page
from agent.cli.operate.pools import under_way, weight
from agent.cli.ui.screen import Cell, Grid, Page, Row, Screen
from agent.cli.ui.terminal import print_json, tell_answer

STATE_STYLES = {"up": "green", "down": "bold red"}


def show(options: Namespace) -> int:
    """Every pool, each member as each node sees it."""
    client = AgentClient(options.socket)
    found = client.pools()
    if options.json:
        print_json(found)
    else:
        members = {
            each.name: each
            for pool in found
            if pool.owner in pool.nodes
            for each in pool.nodes[pool.owner].members
        }
        rows = [*instances_page(client.run_pools(), members), *(page(found) if found else ())]
        Screen.of_stdout().show(rows or page(found))
    return exits.OK


def show_classes(options: Namespace) -> int:
    """Every class, as the balancer that clients ask counts it."""
    found = AgentClient(options.socket).pools()
    if options.json:
        print_json(found)
    else:
        Screen.of_stdout().show(classes_page(found))
    return exits.OK


def drain(options: Namespace) -> int:
    """Give a member no new clients, or end that."""
    client = AgentClient(options.socket)
    for_s = _seconds(options)
    return _told(options, client.drain(options.member, end=options.end, now=options.now, for_s=for_s))


def switch_rule(options: Namespace) -> int:
    """Have a rule hold, or not."""
    on = options.state == "on"
    return _told(
        options, AgentClient(options.socket).switch_rule(options.name, on=on, for_s=_seconds(options))
    )


def _seconds(options: Namespace) -> float | None:
    return None if options.for_ms is None else options.for_ms / 1_000


def _told(options: Namespace, answer: AnswerReport) -> int:
    return tell_answer(answer, "`kage pools` shows the current state", json=options.json)


def classes_page(found: Sequence[PoolReport]) -> Page:
    """A grid for each pool that has some and is in service."""
    rows: list[Grid | Row] = []
    for pool in found:
        if pool.owner in pool.nodes and (seen := pool.nodes[pool.owner]).classes:
            rows += [Row(), Row((Cell(seen.pool, "bold"), Cell(f"  served by {pool.owner}", "green")))]
            titles = ("CLASS", "IMPORTANCE", "GOAL", "REQUESTS", "REFUSED", "IN TIME, LAST 5 MIN")
            lines = [[Cell(title, "dim") for title in titles], *map(_class, seen.classes)]
            rows.append(Grid(lines, indent=2))
    return rows[1:] or [Row((Cell("no pool in service has classes", "dim"),))]


def _class(each: ClassView) -> list[Cell]:
    share = each.lately_percent
    return [
        Cell(each.name or "(none)"),
        Cell("-" if each.importance is None else str(each.importance)),
        Cell("-" if each.goal_ms is None else f"{each.goal_ms} ms"),
        Cell(str(each.requests)),
        Cell(str(each.refused)),
        Cell(
            "-" if share is None else f"{share} %",
            "yellow" if share is not None and share < each.goal_percentile else "",
        ),
    ]


def page(found: Sequence[PoolReport]) -> Page:
    """What the owner's balancer sees counts; who sees a member otherwise is named beside it."""
    rows: list[Grid | Row] = []
    for pool in found:
        rows += [Row(), *_pool(pool)]
    return rows[1:] or [Row((Cell("no load balancers are configured", "dim"),))]


def _pool(pool: PoolReport) -> Iterator[Grid | Row]:
    seen_by = pool.owner if pool.owner in pool.nodes else next(iter(pool.nodes), None)
    seen = None if seen_by is None else pool.nodes[seen_by]
    where = Cell(f"  served by {pool.owner}", "green") if pool.owner else Cell("  not in service", "yellow")
    waiting = f", {seen.waiting} requests wait" if seen is not None and seen.waiting else ""
    name = seen.pool if seen is not None else "?"
    yield Row((Cell(name, "bold"), where, Cell(f"  {pool.tag} of {pool.hierarchy}{waiting}", "dim")))
    if seen is not None:
        titles = ("MEMBER", "STATE", "WEIGHT", "REQUESTS", "UNDER WAY", "ANSWERS IN", "")
        lines = [[Cell(title, "dim") for title in titles]]
        lines += [_member(pool, each, str(seen_by)) for each in seen.members]
        yield Grid(lines, indent=2)
        if seen.rules:
            rules = ", ".join(f"{name} {'on' if on else 'off'}" for name, on in seen.rules.items())
            yield Row((Cell(f"rules: {rules}"),), indent=2)
    for node, why in pool.troubles.items():
        yield Row((Cell(f"{node}: {why}", "yellow"),), indent=2)


def _member(pool: PoolReport, member: PoolMemberView, seen_by: str) -> list[Cell]:
    others = [
        f"{node}: {each.state}"
        for node, seen in pool.nodes.items()
        for each in seen.members
        if node != seen_by and each.name == member.name and each.state != member.state
    ]
    return [
        Cell(member.name),
        Cell(member.state, STATE_STYLES.get(member.state, "yellow")),
        Cell(weight(member)),
        Cell(str(member.total)),
        Cell(under_way(member)),
        Cell(f"{member.answer_ms} ms" if member.total else "-"),
        Cell("; ".join([*filter(None, [member.why]), *others]), "yellow"),
    ]
