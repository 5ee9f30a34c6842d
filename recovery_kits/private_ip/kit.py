"""Assigns a secondary private address to this node's ENI. The invariants are in aws/address_kit.py."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Annotated, Any, ClassVar

from msgspec import Meta

from agent.core.model import Thing
from recovery_kits.aws.address_kit import MovedAddressKit
from recovery_kits.aws.eni_lookup import Itself, OfDevice
from recovery_kits.contract import Finding, Permission, address_in_vpc
from recovery_kits.private_ip.validation import Surroundings


@dataclass(frozen=True, kw_only=True)
class PrivateIpParameters:
    """[hierarchy.….resource.…] with kit = "private-ip"."""

    address: Annotated[
        IPv4Address,
        Meta(
            description="The address, of the subnet in which every node has its ENI.", examples=["10.0.3.50"]
        ),
    ]
    device: OfDevice = "eth0"
    interface: Itself = None


class PrivateIpKit(MovedAddressKit[PrivateIpParameters]):
    """A secondary private address, e.g. 10.0.3.50, at the ENI of the active node."""

    kind = "private-ip"
    summary = "a secondary private address that moves between nodes of one subnet"
    Parameters: ClassVar[type[Any]] = PrivateIpParameters
    names = "`address` or `interface`"

    @classmethod
    def touches(cls, parameters: PrivateIpParameters) -> tuple[Thing, ...]:
        """Who has the address in the subnet."""
        return (address_in_vpc(parameters.address),)

    @classmethod
    def leads(cls, parameters: PrivateIpParameters) -> tuple[IPv4Network, ...]:
        """The address alone."""
        return (IPv4Network(parameters.address),)

    @classmethod
    def permissions(cls, parameters: PrivateIpParameters) -> tuple[Permission, ...]:
        """Assign addresses to this ENI, as far as the parameters name it; see it and what is around it."""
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

    async def _lead_to(self, interface: str) -> None:
        await self.tools.aws.ec2(
            "assign_private_ip_addresses",
            authority=self.tools.authority,
            NetworkInterfaceId=interface,
            PrivateIpAddresses=[str(self.parameters.address)],
            AllowReassignment=True,
        )

    async def _findings(self, eni: Mapping[str, Any]) -> list[Finding]:
        """See validation.py."""
        peers = {node: paths for node, paths in self.tools.site.nodes.items() if node != self.tools.node}
        return await Surroundings(self.tools.aws.ec2, self.parameters.address, eni, peers).findings()

    async def _why_not(self, interface: str) -> str | None:
        address, ec2 = str(self.parameters.address), self.tools.aws.ec2
        (own,) = (await ec2("describe_network_interfaces", NetworkInterfaceIds=[interface]))[
            "NetworkInterfaces"
        ]
        if address in (each["PrivateIpAddress"] for each in own["PrivateIpAddresses"]):
            return None
        # Within the VPC: by the address alone EC2 would look through all of the account's ENIs.
        wanted = {"vpc-id": own["VpcId"], "addresses.private-ip-address": address}
        filters = [{"Name": name, "Values": [value]} for name, value in wanted.items()]
        having = (await ec2("describe_network_interfaces", Filters=filters))["NetworkInterfaces"]
        elsewhere = " and ".join(sorted(each["NetworkInterfaceId"] for each in having))
        return f"{address} is at {elsewhere or 'no ENI'}, not at {interface}"
