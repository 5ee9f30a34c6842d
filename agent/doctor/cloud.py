"""A snapshot of the nodes' EC2 and VPC resources, reduced to the fields that `kage doctor` checks.

Each part of the snapshot can be unavailable on its own, in which case it holds a `FactUnavailableError`. The
other parts remain usable.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from agent.config.model import Address
from agent.doctor.contract import FactUnavailableError, require_fact
from agent.doctor.topology import Network, Topology, VpcRoute

_NO_TOPOLOGY = FactUnavailableError("the network topology was not collected")


@dataclass(frozen=True, kw_only=True)
class PathInterface:
    """An elastic network interface (ENI) that holds the address of a comm path."""

    id: str
    addresses: frozenset[str]
    vpc: str
    groups: tuple[str, ...]
    checks_source: bool  # Whether the source/destination check is enabled.
    instance: str | None
    index: int | None  # The attachment's device index; 0 for eth0.
    subnet: str = ""


@dataclass(frozen=True, kw_only=True)
class Instance:
    """The EC2 instance of a node."""

    id: str
    state: str
    zone: str
    has_profile: bool
    metadata_endpoint: str | None  # "enabled" or "disabled"; None if AWS did not report it.
    hop_limit: int | None
    subnet: str = ""  # The subnet of the primary ENI.
    public_subnets: frozenset[str] = frozenset()  # The subnets in which it has a public IPv4 address.
    interface_count: int = 0  # The number of its ENIs, or 0 if that is unknown.


@dataclass(frozen=True, kw_only=True)
class SecurityGroupRule:
    """An inbound or outbound rule of a security group.

    `from_port` and `to_port` are the inclusive port range. None means all ports.
    """

    protocol: str  # "tcp", "udp", a protocol number, or "-1" for all protocols.
    from_port: int | None
    to_port: int | None
    networks: tuple[Network, ...]
    groups: tuple[str, ...]
    prefix_lists: tuple[str, ...]  # The IDs of prefix lists, whose entries are not fetched.


@dataclass(frozen=True, kw_only=True)
class SecurityGroup:
    """An EC2 security group with its inbound and outbound rules."""

    id: str
    incoming: tuple[SecurityGroupRule, ...]
    outgoing: tuple[SecurityGroupRule, ...]


@dataclass(frozen=True, kw_only=True)
class VpcRouteTable:
    """A VPC route table and the subnets that are explicitly associated with it."""

    id: str
    vpc: str
    subnets: tuple[str, ...]
    main: bool  # Whether this is the VPC's main table, which serves subnets with no explicit association.
    tags: Mapping[str, str]
    destinations: frozenset[str]  # The destinations of its non-propagated routes, in AWS notation.
    routes: tuple[VpcRoute, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Cloud:
    """The AWS resources of the cluster's nodes. A field holds the error if its data could not be fetched."""

    local_instance_id: str | FactUnavailableError  # The instance ID of this host.
    devices: Mapping[str, str] = field(default_factory=dict)  # Maps this host's device names to ENI IDs.
    interfaces: Mapping[str, PathInterface] | FactUnavailableError  # Keyed by comm path address.
    instances: Mapping[str, Instance] | FactUnavailableError
    groups: Mapping[str, SecurityGroup] | FactUnavailableError
    vpcs: Mapping[str, tuple[Network, ...]] | FactUnavailableError
    tables: Mapping[str, VpcRouteTable] | FactUnavailableError
    subnets: Mapping[str, str] | FactUnavailableError  # Maps each subnet ID in the nodes' VPCs to its VPC ID.
    topology: Topology | FactUnavailableError = _NO_TOPOLOGY

    def interface(self, address: Address) -> PathInterface:
        """Return the ENI that has `address`. Raise FactUnavailableError if no such ENI is known."""
        found = require_fact(self.interfaces).get(str(address))
        if found is None:
            raise FactUnavailableError(
                f"no ENI in this AWS account has the address {address}",
                "see the result of the `addresses` check",
            )
        return found

    def instance_of(self, address: Address) -> Instance:
        """Return the EC2 instance that has `address`. Raise FactUnavailableError if none is known."""
        interface = self.interface(address)
        found = require_fact(self.instances).get(interface.instance or "")
        if found is None:
            raise FactUnavailableError(
                f"{interface.id} is not attached to an EC2 instance",
                "see the result of the `addresses` check",
            )
        return found
