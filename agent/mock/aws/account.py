"""The description of a mock account, from which its AWS resources and its network are built."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Interface, IPv4Network

from agent.config.schema.arbiter import ArbiterParameters

# Both addresses are link-local, so no address of a configuration collides with them.
API_ADDRESS = "169.254.0.2"
METADATA_ADDRESS = "169.254.169.254"
API_PORT = 4566
METADATA_PORT = 80
ROLE = "kagemusha-node"


@dataclass(frozen=True, kw_only=True)
class Interface:
    """An ENI, and the network device that it backs."""

    id: str
    device: str
    mac: str
    address: IPv4Interface
    gateway: IPv4Interface  # The address of the VPC's router in the same subnet.


@dataclass(frozen=True, kw_only=True)
class Instance:
    """The EC2 instance of a node or a worker. Its first interface has the default route."""

    name: str
    id: str
    interfaces: tuple[Interface, ...]


@dataclass(frozen=True, kw_only=True)
class RouteTable:
    """A route table, and the subnet of clients that uses it."""

    id: str
    subnet: IPv4Network
    tags: Mapping[str, str] = field(default_factory=dict)
    routes: Mapping[str, str] = field(default_factory=dict)  # destination -> the ENI that it first leads to


@dataclass(frozen=True, kw_only=True)
class Account:
    """An AWS account that is prepared for one cluster."""

    id: str
    region: str
    vpc: str
    ranges: tuple[IPv4Network, ...]  # The CIDR blocks of the VPC.
    instances: tuple[Instance, ...]
    client: Interface  # The only device of the host on which the user's test runs.
    route_tables: tuple[RouteTable, ...]
    arbiters: tuple[ArbiterParameters, ...]
    policy: str  # The IAM policy of the nodes' role, as JSON.
    assumed_roles: tuple[str, ...]  # The ARNs in `role_arn`. These roles have every permission.

    def environment(self) -> dict[str, str]:
        """Return the variables that direct the AWS SDKs to the mock. Credentials come from IMDS."""
        return {
            "AWS_ENDPOINT_URL": f"http://{API_ADDRESS}:{API_PORT}",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": f"http://{METADATA_ADDRESS}",
            "AWS_DEFAULT_REGION": self.region,
            "AWS_CONFIG_FILE": "/dev/null",
            "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
        }
