"""Collects the facts that only each node itself knows: its location in AWS, its comm paths and its routes.

Invariants:
- No query calls AWS or the instance metadata service. Nodes report only what they have already read.
- Callers share one collection for `MAX_AGE_S`, so the load on the peers does not depend on their number.
- The location of a node that stops responding is retained. Its other facts are dropped.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from agent.aws.metadata import Machine
from agent.comm.rpc import EMPTY, Method, json_of
from agent.core.enums import PathState
from agent.core.ids import NodeId, Tag
from agent.core.state import NodeState
from agent.decoding import convert
from agent.runtime.context import ServiceContext
from recovery_kits.contract import Kit

RPC_TIMEOUT_S = 2.0
MAX_AGE_S = 2.0
LOCATE_INTERVAL_S = 30.0
ROUTE_KIT = "route"


class Location(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of a node's EC2 instance. All fields are empty if the node has not read it."""

    zone: str = ""
    instance: str = ""
    interfaces: list[str] = []


class Route(msgspec.Struct, frozen=True, kw_only=True):
    """The route to a virtual IP address in one route table."""

    table: str
    target: str | None = None
    blackhole: bool = False
    exists: bool = True


class RouteReading(msgspec.Struct, frozen=True, kw_only=True):
    """The route tables of one resource as a node last read them, in the format of the kit's details."""

    routes: list[Route] = []
    age_s: float = 0.0


class NodeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """One node's response to a topology query."""

    location: Location = Location()
    paths: dict[str, dict[str, bool]] = {}  # Whether each comm path is up, by peer and by path.
    routes: dict[str, RouteReading] = {}  # By resource tag.


TOPOLOGY = Method("topology", EMPTY, json_of(NodeFacts), RPC_TIMEOUT_S)


class TopologyCollector:
    """Queries all nodes for their topology facts, and answers such queries from peers."""

    def __init__(
        self,
        context: ServiceContext,
        get_state: Callable[[], NodeState],
        get_machine: Callable[[], Machine | None],
        get_kits: Callable[[], Mapping[Tag, Kit[Any]]],
    ) -> None:
        self._context, self._get_state = context, get_state
        self._get_machine, self._get_kits = get_machine, get_kits
        self.locations: dict[NodeId, Location] = {}  # The last known location of each node.
        self._lock, self._expires_ms = asyncio.Lock(), 0
        self._facts: dict[NodeId, NodeFacts] = {}
        context.rpc.register(TOPOLOGY, self._handle_query)

    async def run(self) -> None:
        """Learn the peers' locations until cancelled, so that the zone of a node is known after its loss."""
        while True:
            await asyncio.sleep(LOCATE_INTERVAL_S)
            if self._get_machine() is not None:
                await self._query(peer for peer in self._context.peers if peer not in self.locations)

    async def collect(self) -> Mapping[NodeId, NodeFacts]:
        """Return the facts of the nodes that respond, including this one."""
        async with self._lock:
            if self._context.clock.boottime_ms() >= self._expires_ms:
                self._facts = await self._query(self._context.peers)
                self._expires_ms = self._context.clock.boottime_ms() + round(MAX_AGE_S * 1_000)
            return self._facts

    async def _query(self, peers: Iterable[NodeId]) -> dict[NodeId, NodeFacts]:
        facts, _ = await self._context.rpc.call_all(list(peers), TOPOLOGY, None)
        facts[self._context.me] = await self._handle_query(None)
        known = self.locations | {node: own.location for node, own in facts.items() if own.location.zone}
        self.locations = {node: known[node] for node in self._context.config.cluster.nodes if node in known}
        return facts

    async def _handle_query(self, _request: None) -> NodeFacts:
        machine = self._get_machine()
        return NodeFacts(
            location=Location()
            if machine is None
            else Location(
                zone=machine.availability_zone,
                instance=machine.instance_id,
                interfaces=sorted(machine.interfaces.values()),
            ),
            paths={
                name: {path: record.state is PathState.UP for path, record in peer.paths.items()}
                for name, peer in self._get_state().peers.items()
            },
            routes={
                tag: convert(details, RouteReading)
                for tag, kit in self._get_kits().items()
                if kit.kind == ROUTE_KIT and (details := kit.details())
            },
        )
