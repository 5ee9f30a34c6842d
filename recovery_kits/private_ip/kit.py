"""Recovery kit that assigns a secondary private IP address to the active node's network interface (ENI).

The actions and their invariants are defined in `recovery_kits.aws.address_kit`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Annotated, Any, ClassVar

from msgspec import Meta

from agent.core.model import Thing
from recovery_kits.aws.address_kit import FloatingAddressKit
from recovery_kits.aws.eni_lookup import DeviceParameter, InterfaceParameter
from recovery_kits.contract import Finding, Permission, address_in_vpc
from recovery_kits.private_ip.validation import AssignmentValidator


@dataclass(frozen=True, kw_only=True)
class PrivateIpParameters:
    """Parameters of a resource with `kit = "private-ip"`."""

    address: Annotated[
        IPv4Address,
        Meta(
            description="The secondary private address. It must be in the subnet of every node's ENI.",
            examples=["10.0.3.50"],
        ),
    ]
    device: DeviceParameter = "eth0"
    interface: InterfaceParameter = None


class PrivateIpKit(FloatingAddressKit[PrivateIpParameters]):
    """Recovery kit that assigns one secondary private IP address to an ENI of the active node."""

    kind = "private-ip"
    summary = "a secondary private IP address that moves between nodes in one subnet"
    Parameters: ClassVar[type[Any]] = PrivateIpParameters
    names = "`address` or `interface`"

    @classmethod
    def touches(cls, parameters: PrivateIpParameters) -> tuple[Thing, ...]:
        """Return the object that this resource manages: the assignment of the address in the VPC."""
        return (address_in_vpc(parameters.address),)

    @classmethod
    def leads(cls, parameters: PrivateIpParameters) -> tuple[IPv4Network, ...]:
        """Return the address, as a /32 network, whose traffic this resource directs to the active node."""
        return (IPv4Network(parameters.address),)

    @classmethod
    def permissions(cls, parameters: PrivateIpParameters) -> tuple[Permission, ...]:
        """Return the IAM permissions to assign addresses to the ENI and to validate the assignment.

        The assignment is restricted to a specific ENI only if `interface` is set.
        """
        interface = parameters.interface or "*"
        return (
            Permission(
                why="TakePrivateIp",
                actions=("ec2:AssignPrivateIpAddresses",),
                resources=(f"arn:{{partition}}:ec2:{{region}}:{{account}}:network-interface/{interface}",),
            ),
            Permission(
                why="SeePrivateIp",
                actions=(
                    "ec2:DescribeInstanceTypes",
                    "ec2:DescribeInstances",
                    "ec2:DescribeNetworkInterfaces",
                    "ec2:DescribeSubnets",
                ),
            ),
        )

    async def _assign_to(self, interface: str) -> None:
        await self.tools.aws.ec2(
            "assign_private_ip_addresses",
            authority=self.tools.authority,
            NetworkInterfaceId=interface,
            PrivateIpAddresses=[str(self.parameters.address)],
            AllowReassignment=True,
        )

    async def _findings(self, eni: Mapping[str, Any]) -> list[Finding]:
        """Check that the address can be assigned to `eni`, and that the peers are in the same zone."""
        peers = {node: paths for node, paths in self.tools.site.nodes.items() if node != self.tools.node}
        return await AssignmentValidator(self.tools.aws.ec2, self.parameters.address, eni, peers).findings()

    async def _describe_mismatch(self, interface: str) -> str | None:
        """Return None if the address is assigned to `interface`, otherwise describe where it is."""
        address, ec2 = str(self.parameters.address), self.tools.aws.ec2
        (own,) = (await ec2("describe_network_interfaces", NetworkInterfaceIds=[interface]))[
            "NetworkInterfaces"
        ]
        if address in (entry["PrivateIpAddress"] for entry in own["PrivateIpAddresses"]):
            return None
        # Filter by VPC as well, because EC2 would otherwise search all ENIs of the account.
        wanted = {"vpc-id": own["VpcId"], "addresses.private-ip-address": address}
        filters = [{"Name": name, "Values": [value]} for name, value in wanted.items()]
        holders = (await ec2("describe_network_interfaces", Filters=filters))["NetworkInterfaces"]
        holder_ids = " and ".join(sorted(eni["NetworkInterfaceId"] for eni in holders))
        return f"{address} is assigned to {holder_ids or 'no ENI'}, but should be assigned to {interface}"
