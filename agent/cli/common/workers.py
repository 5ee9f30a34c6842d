"""The status of the workers, derived from the configuration and the managed pools."""

import tomllib
from argparse import Namespace
from collections.abc import Sequence
from typing import Any

import msgspec

from agent.api.client import AgentClient
from agent.api.reports.pools import InstanceView, PoolShown
from agent.cli.ui.pool_warnings import fetch_managed_pools
from agent.terminal import exits
from agent.terminal.output import print_json
from agent.terminal.screen import Cell, Grid, Row, Screen


class WorkerView(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of `kage node list --workers`."""

    name: str
    reachable: bool | None  # None if unknown, as for a worker that belongs to no pool.
    addresses: dict[str, str]  # By comm path.
    pools: dict[str, str]  # The state of the instance of each pool that the worker may run, or "idle".
    in_maintenance: bool


def show_workers(options: Namespace) -> int:
    """Run `kage node list --workers`: list the workers with their addresses and instances."""
    client = AgentClient(options.socket)
    values, pools = tomllib.loads(client.config().text), fetch_managed_pools(client)
    views = [worker_view(name, values, pools) for name in values["cluster"].get("workers", ())]
    if options.json:
        print_json(views)
        return exits.OK
    rows = [[Cell(title, "dim") for title in ("WORKER", "STATUS", "ADDRESSES", "POOLS")]]
    for view in views:
        status = {True: "reachable", False: "unreachable", None: "unknown"}[view.reachable]
        rows.append(
            [
                Cell(view.name),
                Cell(status + ", in maintenance" * view.in_maintenance, "" if view.reachable else "yellow"),
                Cell(" ".join(f"{path}={address}" for path, address in view.addresses.items())),
                Cell(", ".join(f"{pool} {state}" for pool, state in view.pools.items()) or "-"),
            ]
        )
    Screen.for_stdout().show([Grid(rows) if views else Row((Cell("No workers are configured.", "dim"),))])
    return exits.OK


def worker_view(node: str, values: dict[str, Any], pools: Sequence[PoolShown]) -> WorkerView:
    """Return the status of a worker. `values` is the parsed configuration file."""
    instances = {pool.name: view for pool in pools for view in pool.instances if view.node == node}
    states = {view.state for view in instances.values()} - {"unknown"}
    return WorkerView(
        name=node,
        reachable="lost" not in states if states else None,
        addresses={name: path[node] for name, path in values["comm_path"].items() if node in path},
        pools={name: _instance_state(instances.get(name)) for name in pools_of(node, values)},
        in_maintenance=any(view.in_maintenance for view in instances.values()),
    )


def _instance_state(instance: InstanceView | None) -> str:
    """Return an instance's state, or "idle" or "stopped" if the worker is not meant to run the instance."""
    if instance is None:
        return "unknown"
    if instance.state == "down" and not instance.belongs:
        return "stopped" if instance.stopped else "idle"
    return instance.state


def pools_of(node: str, values: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the tables of the managed pools that list the worker `node`, by name."""
    return {name: pool for name, pool in values.get("pool", {}).items() if node in pool.get("nodes", ())}
