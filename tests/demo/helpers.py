"""Helpers that the demo scenarios share for printing, waiting, measuring and checking results."""

import sys
import time
from dataclasses import dataclass, field
from typing import Any

import msgspec

from tests.machines.client import Client, now_s
from tests.machines.lab import ClusterLab
from tests.machines.reference import HIERARCHY, ReferenceCluster

SETTLE_TIME_S = 0.5  # A measurement ends only after the client has been served for this long.
WAIT_TIMEOUT_S = 20.0
_EVENT_FORMATS = {
    "peer-lost": "lost contact with {peer}",
    "peer-alive": "receives heartbeats from {peer} again",
    "ownership-sought": "requests ownership: {text}",
    "ownership-denied": "is denied ownership: {text}",
    "ownership-taken": "takes ownership: {text}",
    "ownership-lost": "lost ownership: {text}",
    "in-service": "has the hierarchy in service",
}

Cluster = ReferenceCluster[Any]
Routes = dict[str, dict[str, str]]


class DemoFailedError(Exception):
    """A check in a demo scenario failed."""


@dataclass(kw_only=True)
class DemoMetrics:
    """Base class for the measurements that a demo writes as JSON. `missed` lists the limits that were
    exceeded.
    """

    missed: list[str] = field(default_factory=list)

    def check_limit(self, label: str, measured_s: float, limit_s: float) -> None:
        """Print a measured duration, and add it to `missed` if it exceeds `limit_s`. The scenario
        continues.
        """
        print_line(f"{label}: {measured_s:.3f} s (limit: {limit_s} s)")
        if measured_s > limit_s:
            self.missed.append(f"{label}: {measured_s:.3f} s exceeds the limit of {limit_s} s")

    def as_json(self) -> dict[str, Any]:
        """Return the measurements as JSON-compatible values, with top-level floats rounded to three
        decimals.
        """
        plain: dict[str, Any] = msgspec.to_builtins(self)
        return {name: round(value, 3) if isinstance(value, float) else value for name, value in plain.items()}


def step(text: str) -> None:
    """Print the timestamped heading of a demo step."""
    bold, plain = ("\033[1m", "\033[0m") if sys.stdout.isatty() else ("", "")
    print(f"\n{bold}== {time.strftime('%H:%M:%S')}  {text}{plain}\n", flush=True)


def print_line(text: str) -> None:
    """Print one indented line below the current step's heading."""
    print(f"   {text}", flush=True)


def require(condition: bool, failure: str) -> None:
    """Raise DemoFailedError with `failure` as its message unless `condition` is true."""
    if not condition:
        raise DemoFailedError(failure)


def measure_outage(lab: ClusterLab, client: Client, since: float) -> float:
    """Wait until the client is served again, and return its longest outage after `since`, in seconds."""
    settled_at = now_s() + SETTLE_TIME_S
    lab.wait_until(lambda: client.working_since(settled_at), WAIT_TIMEOUT_S, "the client is served again")
    return client.outage_s(since, settled_at)


def is_eligible(lab: Cluster, node: str) -> bool:
    """Return whether both nodes report `node` as eligible to take over the hierarchy."""
    return all(lab.hierarchy(seen_by).nodes[node].eligible for seen_by in lab.nodes)


def wait_fully_up(lab: ClusterLab, node: str) -> None:
    """Wait until `node` reports all comm paths as up, and require that the hierarchy is in service on it."""
    lab.wait_until(
        lambda: all(peer.standing == "self" or peer.comm == "up" for peer in lab.status(node).nodes),
        WAIT_TIMEOUT_S,
        "every comm path is up",
    )
    require(lab.in_service(node), f"{HIERARCHY} is not in service on {node}")


def require_routes(lab: Cluster, routes: Routes, node: str) -> None:
    """Require that every route table sends the virtual IP address to the first network interface of
    `node`.
    """
    wanted = lab.world.node(node).interfaces[0].id
    for table in lab.world.route_tables:
        target = routes[table].get(lab.world.destination)
        require(target == wanted, f"{table} sends {lab.world.destination} to {target}, not {node}'s {wanted}")


def show_routes(lab: Cluster, routes: Routes) -> None:
    """Print the target of the virtual IP address in each route table."""
    owners = {eni.id: f"{node.name} {eni.device}" for node in lab.world.nodes for eni in node.interfaces}
    for table in lab.world.route_tables:
        target = routes[table].get(lab.world.destination, "")
        print_line(
            f"{table}: {lab.world.destination} -> {target or 'nowhere'} ({owners.get(target, 'unknown')})"
        )


def format_events(lab: ClusterLab, since: float, *nodes: str) -> list[str]:
    """Return the nodes' liveness and ownership events after `since`, as lines of text in time order.

    An example line is "+ 2.01 s  db-02 lost contact with db-01".
    """
    entries = sorted(
        (
            event.at_ms / 1_000 - since,
            f"{event.node} {_EVENT_FORMATS[event.kind].format(peer=event.peer, text=event.text)}",
        )
        for node in nodes
        for event in lab.events(node)
        if event.at_ms / 1_000 >= since and event.kind in _EVENT_FORMATS
    )
    return [f"+{after_s:5.2f} s  {text}" for after_s, text in entries]
