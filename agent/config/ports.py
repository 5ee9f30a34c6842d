"""The ports that the nodes must open to each other.

`kage doctor` and `kage aws setup` read this table. Tests hold the Terraform module and the manual to it.
"""

from typing import NamedTuple

from agent.plan.pools.gateways import TUNNEL_PORT

CLUSTER_PORT, MIRROR_PORT = 7400, 10_809


class Traffic(NamedTuple):
    """One kind of traffic between the nodes."""

    purpose: str
    protocol: str
    default_port: int
    port_count: int = 1  # The number of consecutive ports that a set-up opens.
    is_agent: bool = False  # Whether it uses the comm path's port. Only such traffic reaches a witness.

    def ports(self, cluster_port: int = CLUSTER_PORT) -> range:
        """Return the ports that a set-up opens, which does not know the cluster's later resources."""
        first = cluster_port if self.is_agent else self.default_port
        return range(first, first + self.port_count)


MIRRORS = Traffic("mirrors", "tcp", MIRROR_PORT, port_count=10)  # Each mirror needs its own port.
AFFINITY = Traffic("affinity", "tcp", 7410)  # The load balancers share which backend each client has.
TUNNEL = Traffic("self-balancing", "udp", TUNNEL_PORT)
NODE_TRAFFIC = (
    Traffic("heartbeats", "udp", CLUSTER_PORT, is_agent=True),
    Traffic("messages", "tcp", CLUSTER_PORT, is_agent=True),
    MIRRORS,
    AFFINITY,
    TUNNEL,
)
