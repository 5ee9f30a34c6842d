"""`kage pools`, `classes`, `drain` and `rule`: show and control load balancer backends and rules."""

from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence

from msgspec import structs

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport
from agent.api.reports.balancers import (
    ClassView,
    PoolMemberView,
    PoolReport,
    describe_node_error,
    has_address,
)
from agent.api.reports.pools import PoolShown
from agent.cli.common.drain import describe_drain
from agent.cli.operate.cache import describe_cache
from agent.cli.operate.pools import format_in_flight, format_weight
from agent.cli.operate.pools import managed_pools_page as instances_page
from agent.cli.ui.pool_warnings import fetch_managed_pools
from agent.health.goals import Observation
from agent.plan.pools.gateways import GatewayView
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_response
from agent.terminal.screen import Cell, Grid, Page, Row, Screen
from agent.terminal.waiting.polling import Waiter

DRAIN_POLL_INTERVAL_S = 1.0  # The interval at which a load balancer advances its drains.
AGENT_RESTART_TIMEOUT_S = 60.0  # How long `--wait` tolerates an agent that does not respond.
STATE_STYLES = {"up": "green", "serving": "green", "down": "bold red"}


class PoolEntry(PoolReport, frozen=True, kw_only=True):
    """One entry of `kage pools --json`. Its `tag` is empty if no load balancer reports the pool."""

    name: str  # Empty if no node of the load balancer responds.
    managed: PoolShown | None  # The instances, if the cluster runs them.


def show_pools(options: Namespace) -> int:
    """Run `kage pools`: show the managed pools, and the backends of every load balancer pool."""
    client = AgentClient(options.socket)
    pools = client.pools()
    if options.json:
        print_json(_join_pools(pools, fetch_managed_pools(client)))
    else:
        Screen.for_stdout().show(pools_page(pools, client.run_pools()))
    return exits.OK


def pools_page(pools: Sequence[PoolReport], managed: Sequence[PoolShown]) -> Page:
    """Render the instances of the managed pools, followed by the backends of the load balancers."""
    backends = {
        backend.name: backend
        for pool in pools
        if pool.owner in pool.nodes
        for backend in pool.nodes[pool.owner].members
    }
    return [*instances_page(managed, backends), *(balancers_page(pools) if pools or not managed else ())]


def _join_pools(balanced: Sequence[PoolReport], managed: Sequence[PoolShown]) -> list[PoolEntry]:
    """Return an entry for each load balancer pool, followed by one for each other managed pool."""
    by_name, entries = {pool.name: pool for pool in managed}, []
    for pool in balanced:
        name = next((details.pool for details in pool.nodes.values()), "")
        entries.append(PoolEntry(**structs.asdict(pool), name=name, managed=by_name.get(name)))
    listed = {entry.name for entry in entries}
    return entries + [
        PoolEntry(tag="", hierarchy="", owner=None, nodes={}, name=pool.name, managed=pool)
        for pool in managed
        if pool.name not in listed
    ]


def show_classes(options: Namespace) -> int:
    """Run `kage classes`: show the active load balancer's statistics for each request class."""
    pools = AgentClient(options.socket).pools()
    if options.json:
        print_json(pools)
    else:
        Screen.for_stdout().show(classes_page(pools))
    return exits.OK


def drain(options: Namespace) -> int:
    """Run `kage drain`: stop sending new clients to a backend, or resume doing so with `--end`."""
    client = AgentClient(options.socket)
    for_s = _seconds(options)
    if options.wait and options.end:
        print_error("--wait cannot be combined with --end", "ending a drain takes effect immediately")
        return exits.USAGE
    response = client.drain(options.member, end=options.end, now=options.now, for_s=for_s)
    code = _print_result(options, response)
    return _wait_until_drained(client, options) if response.accepted and options.wait else code


def _wait_until_drained(client: AgentClient, options: Namespace) -> int:
    """Poll until the drain is done on every active load balancer. The pool's settings limit the time."""
    waiter = Waiter(
        idle_s=AGENT_RESTART_TIMEOUT_S,
        interval_s=DRAIN_POLL_INTERVAL_S,
        shows_progress=not options.json,
        interrupt_hint="the drain continues",
    )
    result, _ = waiter.until(client.pools, lambda pools: _observe_drain(pools, options.member))
    if result.reached:
        return exits.OK
    print_error(
        f"no load balancer reports the progress of the drain of {options.member}",
        "the drain may have ended; `kage pools` shows the current state",
    )
    return exits.REFUSED


def _observe_drain(pools: Sequence[PoolReport], member: str) -> Observation:
    if not any(pool.nodes for pool in pools):  # An agent that has just started cannot query them yet.
        return Observation(text="waiting for the load balancers")
    stages = {
        backend.drain
        for pool in pools
        for node, details in pool.nodes.items()
        for backend in details.members
        if has_address(backend.name, member)
        # While the active load balancer does not respond, the standbys' time limits apply.
        and (node == pool.owner or pool.owner not in pool.nodes)
    }
    if "" in stages or not stages:
        return Observation(blocker="the backend is not being drained")
    return Observation(reached=stages == {"done"}, text=describe_drain(max(stages)), active=True)


def switch_rule(options: Namespace) -> int:
    """Run `kage rule`: enable or disable a load balancer rule."""
    enabled = options.state == "on"
    return _print_result(
        options, AgentClient(options.socket).switch_rule(options.name, on=enabled, for_s=_seconds(options))
    )


def _seconds(options: Namespace) -> float | None:
    return None if options.for_ms is None else options.for_ms / 1_000


def _print_result(options: Namespace, response: AnswerReport) -> int:
    return print_response(
        response, "`kage pools` shows the current state", json=options.json, refusal_prefix=""
    )


def classes_page(pools: Sequence[PoolReport]) -> Page:
    """Render a table of request classes for each in-service pool that has any."""
    rows: list[Grid | Row] = []
    for pool in pools:
        if pool.owner in pool.nodes and (details := pool.nodes[pool.owner]).classes:
            rows += [Row(), Row((Cell(details.pool, "bold"), Cell(f"  served by {pool.owner}", "green")))]
            titles = (
                "CLASS",
                "IMPORTANCE",
                "GOAL",
                "REQUESTS",
                "REFUSED",
                "WAIT",
                "SERVICE",
                "ON TIME, LAST 5 MIN",
            )
            lines = [[Cell(title, "dim") for title in titles], *map(_class_row, details.classes)]
            rows.append(Grid(lines, indent=2))
    return rows[1:] or [Row((Cell("No in-service pool has request classes.", "dim"),))]


def _class_row(view: ClassView) -> list[Cell]:
    on_time_percent = view.lately_percent
    return [
        Cell(view.name or "(none)"),
        Cell("-" if view.importance is None else str(view.importance)),
        Cell("-" if view.goal_ms is None else f"{view.goal_ms} ms"),
        Cell(str(view.requests)),
        Cell(str(view.refused)),
        *(Cell("-" if mean_ms is None else f"{mean_ms} ms") for mean_ms in (view.wait_ms, view.service_ms)),
        Cell(
            "-" if on_time_percent is None else f"{on_time_percent} %",
            "yellow" if on_time_percent is not None and on_time_percent < view.goal_percentile else "",
        ),
    ]


def balancers_page(pools: Sequence[PoolReport]) -> Page:
    """Render the backends of each load balancer pool, as seen by the load balancer on the owner.

    A node that sees a backend in a different state is listed next to that backend.
    """
    rows: list[Grid | Row] = []
    for pool in pools:
        rows += [Row(), *_pool_rows(pool)]
    return rows[1:] or [Row((Cell("No load balancers are configured.", "dim"),))]


def _pool_rows(pool: PoolReport) -> Iterator[Grid | Row]:
    seen_by = pool.owner if pool.owner in pool.nodes else next(iter(pool.nodes), None)
    details = None if seen_by is None else pool.nodes[seen_by]
    location = (
        Cell(f"  served by {pool.owner}", "green") if pool.owner else Cell("  not in service", "yellow")
    )
    waiting = f", {details.waiting} requests queued" if details is not None and details.waiting else ""
    name = details.pool if details is not None else "?"
    yield Row((Cell(name, "bold"), location, Cell(f"  {pool.tag} of {pool.hierarchy}{waiting}", "dim")))
    if details is not None:
        titles = ("BACKEND", "STATE", "WEIGHT", "REQUESTS", "IN FLIGHT", "RESPONSE TIME", "")
        lines = [[Cell(title, "dim") for title in titles]]
        lines += [_backend_row(pool, backend, str(seen_by)) for backend in details.members]
        yield Grid(lines, indent=2)
        if details.cache_mib:
            yield Row((Cell(describe_cache(details)),), indent=2)
        if details.gateways:
            yield _gateway_grid(details.gateways)
        elif details.is_standby_gateway and pool.owner:
            text = (
                f"gateways: unknown until the agent on {pool.owner} reports; the counts are {seen_by}'s alone"
            )
            yield Row((Cell(text, "yellow"),), indent=2)
        if details.rules:
            rules = ", ".join(
                f"{name} {'on' if enabled else 'off'}" for name, enabled in details.rules.items()
            )
            yield Row((Cell(f"rules: {rules}"),), indent=2)
    for node, error in pool.troubles.items():
        yield Row((Cell(describe_node_error(node, error), "yellow"),), indent=2)


def _gateway_grid(gateways: Mapping[str, GatewayView]) -> Grid:
    lines = [[Cell(title, "dim") for title in ("GATEWAY", "STATE", "CONNECTIONS", "")]]
    for node, view in gateways.items():
        state = Cell(view.state, STATE_STYLES.get(view.state, "yellow"))
        connections = Cell("-" if view.connections is None else str(view.connections))
        lines.append([Cell(node), state, connections, Cell(view.why, "yellow")])
    return Grid(lines, indent=2)


def _backend_row(pool: PoolReport, backend: PoolMemberView, seen_by: str) -> list[Cell]:
    others = [
        f"{node}: {other.state}"
        for node, details in pool.nodes.items()
        for other in details.members
        if node != seen_by and other.name == backend.name and other.state != backend.state
    ]
    is_last = backend.name == pool.last_backend and len(pool.nodes[seen_by].members) > 1
    notes = [backend.why, describe_drain(backend.drain), "the last backend that is up" if is_last else ""]
    return [
        Cell(backend.name),
        Cell(backend.state, STATE_STYLES.get(backend.state, "yellow")),
        Cell(format_weight(backend)),
        Cell(str(backend.total)),
        Cell(format_in_flight(backend)),
        Cell(f"{backend.answer_ms} ms" if backend.total else "-"),
        Cell("; ".join([*filter(None, notes), *others]), "yellow"),
    ]
