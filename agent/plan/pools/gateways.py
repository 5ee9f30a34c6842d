"""The types that the gateways of a self-balancing load balancer share with each other and the agent."""

from dataclasses import dataclass

import msgspec

TUNNEL_PORT = 7411  # The UDP port of the VXLAN tunnel between the gateways.
SERVING, DRAINING, EXCLUDED, DOWN = "serving", "draining", "excluded", "down"


class GatewayView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one node's HAProxy, as seen by the owner of a self-balancing load balancer."""

    state: str  # Only a "serving" gateway gets new connections. A "draining" or "excluded" one keeps its own.
    why: str = ""  # The reason why it is not serving.
    connections: int | None = None  # Its open client connections, or None if it does not report.


class BackendTraffic(msgspec.Struct, frozen=True):
    """One gateway's requests to a backend that it is draining. See `agent.plan.pools.drain.Traffic`."""

    in_flight: int
    total: int
    has_sessions: bool


class PoolStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One pool in one gateway's HAProxy."""

    is_reachable: bool  # Whether any backend passes its health check.
    requests: int = 0
    errors: int = 0
    draining: dict[str, BackendTraffic] = {}


class GatewayStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The report that each gateway gives to the others."""

    error: str = ""  # The reason why it cannot serve clients.
    age_s: float = 0.0  # The time since it polled its HAProxy.
    connections: int = 0
    idle_s: float | None = None  # The time since a client was last seen to receive its replies.
    pools: dict[str, PoolStatus] = {}
    roster: dict[str, GatewayView] = {}  # Only the owner fills this in.


@dataclass(frozen=True, kw_only=True)
class ClusterFacts:
    """The agent's knowledge about the nodes of a load balancer's hierarchy."""

    owner: str | None = None
    is_stopped: bool = False  # Whether an operator keeps the hierarchy out of service.
    is_one_segment: bool = False  # Whether the nodes share the Ethernet segment of the virtual address.
    lost: frozenset[str] = frozenset()
    in_maintenance: frozenset[str] = frozenset()
