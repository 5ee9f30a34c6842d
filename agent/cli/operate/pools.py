"""`kage pool`: control managed pools, whose instances the cluster starts and stops on worker nodes.

The module also renders the managed pools for `kage pools`.
"""

import time
from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping, Sequence

from agent.api.client import AgentClient
from agent.api.reports import AnswerReport
from agent.api.reports.balancers import PoolMemberView
from agent.api.reports.pools import InstanceView, PoolShown
from agent.cli.common.drain import describe_drain
from agent.cli.ui.pool_warnings import NO_COORDINATOR
from agent.health.goals import Observation
from agent.terminal import exits
from agent.terminal.output import print_json, print_response
from agent.terminal.screen import Cell, Grid, Page, Row, Screen
from agent.terminal.waiting.polling import Waiter

STYLES = {"up": "green", "failed": "bold red", "lost": "bold red", "down": "dim"}
ROLL_START_TIMEOUT_S = 3.0  # The pool coordinator runs twice a second.


def show_managed_pools(options: Namespace) -> int:
    """Show every managed pool with its instances."""
    pools = AgentClient(options.socket).run_pools()
    if options.json:
        print_json(pools)
    else:
        Screen.for_stdout().show(
            managed_pools_page(pools) or [Row((Cell("No managed pools are configured.", "dim"),))]
        )
    return exits.OK


def send_pool_command(options: Namespace) -> int:
    """Send a `kage pool` command (start, stop, mode, roll or end-roll) and print the response."""
    client, for_s = AgentClient(options.socket), None if options.for_ms is None else options.for_ms / 1_000
    before = _find_pool(client, options.name) if options.do == "roll" else None
    response = client.order_pool(
        options.name,
        options.do,
        node=options.node,
        mode=options.mode,
        for_s=for_s,
        program=options.program,
        settle_s=options.settle_ms / 1_000,
    )
    hint = "`kage pools` shows the current state"
    if response.accepted and before is not None and (halted := _early_halt_reason(client, before)):
        response = AnswerReport(accepted=False, text=f"{before.name}: the rolling change {halted}")
        hint += f"; `kage pool end-roll {before.name}` cancels the rolling change"
        return print_response(response, hint, json=options.json, refusal_prefix="")
    return print_response(response, hint, json=options.json)


def _find_pool(client: AgentClient, name: str) -> PoolShown | None:
    return next((pool for pool in client.run_pools() if pool.name == name), None)


def _early_halt_reason(client: AgentClient, before: PoolShown) -> str:
    """Wait briefly for a new rolling change to start, and return the reason if it halts instead.

    Return "" once its first step is taken, or if the change is still waiting after `ROLL_START_TIMEOUT_S`.
    """
    placement = [instance.belongs for instance in before.instances]

    def has_started(pool: PoolShown | None) -> Observation:
        if pool is None or pool.halted or not pool.left:
            return Observation(reached=True)
        return Observation(reached=[instance.belongs for instance in pool.instances] != placement)

    waiter = Waiter(timeout_s=ROLL_START_TIMEOUT_S, interrupt_hint="`kage pools` shows the progress")
    _, pool = waiter.until(lambda: _find_pool(client, before.name), has_started)
    return pool.rolling if pool is not None and pool.halted else ""


def managed_pools_page(
    pools: Sequence[PoolShown], backends: Mapping[str, PoolMemberView] | None = None
) -> Page:
    """Render a table of instances for each managed pool.

    `backends` holds the active load balancer's view of the instances, by backend name.
    """
    return [row for pool in pools for row in (*_pool_rows(pool, backends or {}), Row())]


def _pool_rows(pool: PoolShown, backends: Mapping[str, PoolMemberView]) -> Iterator[Grid | Row]:
    up = sum(instance.state == "up" for instance in pool.instances)
    count = f"  {up} up ({pool.least} to {pool.most})"
    style = "green" if up >= pool.least else "bold red"
    details = "" if pool.load is None else f", load {pool.load:.0%}"
    details += ", stopped by an operator" if pool.stopped else ""
    coordinator = f", coordinated by {pool.planned_by}" if pool.planned_by else f", {NO_COORDINATOR}"
    yield Row(
        (Cell(pool.name, "bold"), Cell(count, style), Cell(f"  {pool.mode}{details}{coordinator}", "dim"))
    )
    if pool.rolling:
        yield Row((Cell(f"rolling change: {pool.rolling}", "yellow"),), indent=2)
    if (maintenance := pool.maintenance) is not None:
        until = time.strftime("%Y-%m-%d %H:%M", time.localtime(maintenance.until_ms / 1_000))
        text = f"{'stopped for' if maintenance.stops else 'in'} maintenance until {until}"
        yield Row((Cell(": ".join(filter(None, (text, maintenance.why))), "yellow"),), indent=2)
    balanced = any(instance.member in backends for instance in pool.instances)
    titles = (
        "NODE",
        "INSTANCE",
        *(("BACKEND", "WEIGHT", "IN FLIGHT") if balanced else ()),
        "CPU",
        "FREE",
        "",
    )
    lines = [
        _instance_row(instance, _backend_cells(backends.get(instance.member)) if balanced else ())
        for instance in pool.instances
    ]
    yield Grid([[Cell(title, "dim") for title in titles], *lines], indent=2)


def _backend_cells(backend: PoolMemberView | None) -> tuple[Cell, ...]:
    if backend is None:
        return Cell("-"), Cell("-"), Cell("-")
    return Cell(backend.state), Cell(format_weight(backend)), Cell(format_in_flight(backend))


def format_weight(backend: PoolMemberView) -> str:
    """Format a backend's load balancing weight, with the percentage in effect if that is not 100 %."""
    share = backend.weight_percent
    return str(backend.weight) if share == 100 else f"{share}% of {backend.weight}"


def format_in_flight(backend: PoolMemberView) -> str:
    """Format a backend's number of in-flight requests, with its concurrency limit if it has one."""
    return f"{backend.under_way} of {backend.at_once}" if backend.at_once else str(backend.under_way)


def _instance_row(instance: InstanceView, backend_cells: Iterable[Cell]) -> list[Cell]:
    """Render one node's row in a pool's table.

    If the node has no instance, its state is "-", or "stopped" if an operator stopped the instance there.
    """
    placeholder = "stopped" if instance.stopped else "-"
    state = instance.state if instance.belongs or instance.state not in {"down", "lost"} else placeholder
    notes = (
        "node unreachable" if instance.state == "lost" else instance.why,
        "in maintenance" if instance.in_maintenance else "",
        describe_drain(instance.drain),
    )
    return [
        Cell(instance.node),
        Cell(state, STYLES.get(state, "yellow")),
        *backend_cells,
        Cell("-" if instance.cpu is None else f"{instance.cpu:.0%}"),
        Cell("-" if instance.memory_free_mib is None else f"{instance.memory_free_mib} MiB"),
        Cell("; ".join(filter(None, notes)), "yellow"),
    ]
