"""Finds the ports of a service that answer at the owner's own address, but are filtered at a standby's.

A node cannot see its own firewall, so the standby has the owner probe it. The standby then probes the owner
over the same comm path, which shows that nothing between the nodes filters the port.

Invariants:
- A port counts as blocked only after `ATTEMPTS` consecutive probes have found it filtered.
- A request cannot select a port or an address. The owner probes only the hierarchy's ports, on a peer.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import msgspec

from agent.api.reports.readiness_checks import CheckId
from agent.comm.comm import Comm
from agent.comm.rpc import Method, PeerUnavailableError, json_of
from agent.core.ids import HierarchyId, NodeId, PathId
from agent.core.text.phrases import message
from agent.executor.checks.check_runner import own_finding
from agent.executor.checks.port_checks import PortState
from agent.moves.client_paths.monitor import UNVERIFIED, ClientPathMonitor
from agent.readiness.comparison.needs import doubt
from agent.readiness.comparison.scope import PORTS, Scope
from agent.runtime.context import ServiceContext
from recovery_kits.contract import Finding

ATTEMPTS = 2
PROBE_TIMEOUT_S = 1.0
MAX_PORTS = 32
SUBJECT = "firewall"


class PortRequest(msgspec.Struct, frozen=True):
    """The request of a standby to be probed at its address on one comm path."""

    hierarchy: HierarchyId
    node: NodeId
    path: PathId


PROBE_PORTS = Method("probe-ports", json_of(PortRequest), json_of(list[int]), ATTEMPTS * PROBE_TIMEOUT_S + 3)


class BlockedPorts:
    """The standby's and the owner's parts in the search for blocked ports."""

    def __init__(
        self,
        context: ServiceContext,
        comm: Comm,
        client_paths: ClientPathMonitor,
        probe: Callable[[str, int, float], Awaitable[PortState]],
    ) -> None:
        self._context = context
        self._comm = comm
        self._client_paths = client_paths
        self._probe = probe
        context.rpc.register(PROBE_PORTS, self._handle_probe_request)

    async def check(self, owner: NodeId, name: HierarchyId) -> list[tuple[str, Finding]]:
        """Return a finding for each port that is blocked on this standby, with its subject."""
        context = self._context
        if not self._list_ports(name, owner):
            return []
        paths = self._comm.path_stats().get(owner, ())
        path = next((path for path in paths if self._comm.last_heartbeat_at(owner, path.name)), None)
        if path is None:
            return []
        try:
            filtered = await context.rpc.call(owner, PROBE_PORTS, PortRequest(name, context.me, path.name))
        except PeerUnavailableError as error:
            return [(SUBJECT, doubt(f"{owner} cannot probe the ports of this standby: {error}"))]
        answers = await asyncio.gather(*(self._is_open(path.remote, port) for port in filtered))
        return [
            (SUBJECT, _describe(name, port, path.local, owner))
            for port, is_open in zip(filtered, answers, strict=True)
            if is_open
        ]

    async def _handle_probe_request(self, request: PortRequest) -> list[int]:
        """Return the ports of a hierarchy that are filtered on the calling standby."""
        paths = self._comm.path_stats().get(request.node, ())
        host = next((path.remote for path in paths if path.name == request.path), None)
        if host is None:
            return []
        ports = self._list_ports(request.hierarchy, self._context.me)
        results = await asyncio.gather(*(self._is_filtered(host, port) for port in ports))
        return [port for port, is_filtered in zip(ports, results, strict=True) if is_filtered]

    def _list_ports(self, name: HierarchyId, owner: NodeId) -> list[int]:
        """Return the ports at which a standby has reached the hierarchy, except for the accepted ones."""
        config = self._context.config
        scope = Scope(config.may_differ.get(name, ()))
        ports = {
            report.port
            for spec in config.cluster.hierarchies
            if spec.name == name
            for prober, report in self._client_paths.results(spec)
            if prober != owner and report.result != UNVERIFIED
        }
        return sorted(port for port in ports if not scope.accepts(f"{PORTS}/{port}"))[:MAX_PORTS]

    async def _is_filtered(self, host: str, port: int) -> bool:
        for _ in range(ATTEMPTS):
            if await self._probe(host, port, PROBE_TIMEOUT_S) is not PortState.FILTERED:
                return False
        return True

    async def _is_open(self, host: str, port: int) -> bool:
        for _ in range(ATTEMPTS):
            if await self._probe(host, port, PROBE_TIMEOUT_S) is PortState.OPEN:
                return True
        return False


def _describe(name: HierarchyId, port: int, address: str, owner: NodeId) -> Finding:
    problem = message("shortfall-blocked", port=port, address=address, owner=owner)
    remedy = (
        "open the port in the standby's firewall and security groups; if clients would reach it after a move "
        f"and only this probe is filtered, run `kage ready {name} --accept {PORTS}/{port}`"
    )
    return replace(own_finding(problem, remedy), code=CheckId.PORT_BLOCKED)
