"""Report types for the parts of the cluster's topology that the status report lacks."""

import msgspec


class TopologyNode(msgspec.Struct, frozen=True, kw_only=True):
    """The location of one node, and its own view of its comm paths."""

    name: str
    zone: str = ""  # The last known availability zone. Empty if it is unknown.
    instance: str = ""  # The last known EC2 instance ID. Empty if it is unknown.
    # Whether each comm path is up, by peer and by path. Empty if the node did not respond.
    paths: dict[str, dict[str, bool]] = {}


class RouteView(msgspec.Struct, frozen=True, kw_only=True):
    """The route to a service's address in one VPC route table."""

    table: str
    state: str  # "active" | "blackhole" | "no-route" | "no-table" | "unknown"
    target: str = ""  # The ID of the ENI or other target.
    node: str = ""  # The node that the target belongs to. Empty if no node is known to have it.


class AddressView(msgspec.Struct, frozen=True, kw_only=True):
    """A resource that directs clients to the active node, such as a virtual IP address or its routes."""

    tag: str
    kit: str
    hierarchy: str
    address: str  # An IP address, a network, a DNS name or the ID of an AWS object.
    routes: list[RouteView] = []  # Only for the kit `route`.
    read_by: str = ""  # The node that read `routes` from AWS most recently. Empty if no node has.
    age_s: float | None = None  # The time since that node read them.


class TopologyReport(msgspec.Struct, frozen=True, kw_only=True):
    """The zones of the nodes, the comm paths between all of them, and the addresses of the services."""

    nodes: list[TopologyNode]
    addresses: list[AddressView]
    # The arbiter has responded to the reporting node since its start. `ArbiterView` has any later error.
    arbiter_responded: bool = False
