"""The latest reports of the other gateways, and the traffic of all gateways together."""

import time
from collections.abc import Iterable, Mapping
from typing import Any

from agent.plan.pools.drain import Traffic
from agent.plan.pools.gateways import BackendTraffic, GatewayStatus, PoolStatus
from recovery_kits.haproxy.watch import PoolMonitor

REPORT_TTL_S = 4.0


def summarize_pool(monitor: PoolMonitor) -> PoolStatus:
    """Return the part of a pool's statistics that the other gateways need."""
    backends = monitor.backends
    return PoolStatus(
        is_reachable=any(backend.answers for backend in backends),
        requests=monitor.stats.requests,
        errors=monitor.stats.errors,
        draining={
            backend.name: BackendTraffic(
                backend.under_way + backend.waiting, backend.total, backend.state != "drained"
            )
            for backend in backends
            if backend.drain
        },
    )


class PeerReports:
    """Stores one report for each other gateway."""

    def __init__(self) -> None:
        self._reports = dict[str, tuple[GatewayStatus, float]]()  # Each with the time of its request.

    def add(self, node: str, status: GatewayStatus, round_trip_s: float) -> None:
        """Store a report that was requested `round_trip_s` ago."""
        self._reports[node] = status, time.monotonic() - round_trip_s

    def recent(self) -> dict[str, GatewayStatus]:
        """Return the reports that have not expired."""
        oldest_s = time.monotonic() - REPORT_TTL_S
        return {node: status for node, (status, at_s) in self._reports.items() if at_s > oldest_s}

    def idle_s(self) -> dict[str, float]:
        """Return the time since each gateway's replies reached a client, for those that report one."""
        return {
            node: time.monotonic() - at_s + status.idle_s
            for node, (status, at_s) in self._reports.items()
            if status.idle_s is not None
        }

    def add_traffic(self, own: Traffic, nodes: Iterable[str], *, pool: str, backend: str) -> Traffic | None:
        """Add the traffic of `nodes` to a draining backend. Return None unless all of them drain it too."""
        recent, total = self.recent(), own
        for node in nodes:
            status = recent.get(node, GatewayStatus())
            if pool not in status.pools or (part := status.pools[pool].draining.get(backend)) is None:
                return None
            total = Traffic(
                read_at_s=min(total.read_at_s, self._reports[node][1] - status.age_s),
                in_flight=total.in_flight + part.in_flight,
                total=total.total + part.total,
                has_sessions=total.has_sessions or part.has_sessions,
            )
        return total

    def add_counters(self, details: Mapping[str, Any]) -> dict[str, Any]:
        """Add the peers' counters to a pool's details. Expired reports count, so that no sum decreases."""
        name = details["pool"]
        parts = [status.pools[name] for status, _ in self._reports.values() if name in status.pools]
        return {
            **details,
            "requests": details["requests"] + sum(part.requests for part in parts),
            "errors": details["errors"] + sum(part.errors for part in parts),
        }
