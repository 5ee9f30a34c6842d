"""An Elastic IP, associated with this node's ENI; what it keeps: recovery_kits/aws/address_kit.py."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Annotated, Any, ClassVar

from msgspec import Meta

from agent.aws import AwsError, AwsFault
from agent.config.errors import BadParameter
from agent.core.model import Thing
from recovery_kits.aws.address_kit import MovedAddressKit
from recovery_kits.aws.eni_lookup import Itself, OfDevice
from recovery_kits.contract import ALWAYS, Finding, Permission
from recovery_kits.elastic_ip.address import Address, read_address
from recovery_kits.elastic_ip.validation import address_findings, gateway_findings, private_findings

AllocationId = Annotated[
    str, Meta(pattern=r"^eipalloc-[0-9a-f]{8,17}\Z", examples=["eipalloc-0123456789abcdef0"])
]


@dataclass(frozen=True, kw_only=True)
class ElasticIpParameters:
    """[hierarchy.….resource.…] with kit = "elastic-ip"."""

    allocation_id: Annotated[
        AllocationId | None, Meta(description="The Elastic IP, by its allocation; this or `public_ip`.")
    ] = None
    public_ip: Annotated[
        IPv4Address | None, Meta(description="The Elastic IP itself, in the place of `allocation_id`.")
    ] = None
    device: OfDevice = "eth0"
    interface: Itself = None
    private_address: Annotated[
        IPv4Address | None,
        Meta(description="Which of the ENI's own addresses it leads to; without: the primary one."),
    ] = None

    def __post_init__(self) -> None:
        """Refuse what names no address, or two."""
        if self.allocation_id and self.public_ip:
            raise BadParameter("public_ip", "leave it out: allocation_id names the address already")
        if not (self.allocation_id or self.public_ip):
            raise BadParameter("allocation_id", "missing; write the address's allocation, or public_ip")


class ElasticIpKit(MovedAddressKit[ElasticIpParameters]):
    """An Elastic IP, e.g. 203.0.113.10, in front of the ENI of the active node."""

    kind = "elastic-ip"
    summary = "an Elastic IP that leads to the active node"
    Parameters: ClassVar[type[Any]] = ElasticIpParameters
    names = "`allocation_id`, `public_ip` or `interface`"

    @classmethod
    def touches(cls, parameters: ElasticIpParameters) -> tuple[Thing, ...]:
        """The Elastic IP."""
        return (Thing(f"Elastic IP {parameters.allocation_id or parameters.public_ip}"),)

    async def touches_here(self) -> tuple[Thing, ...]:
        """By its address, whichever way the file names it."""
        try:
            address = await self._look()
        except AwsError as error:
            raise self.error("validate", str(error)) from error
        return (Thing(f"Elastic IP {address.public}"),)

    @classmethod
    def permissions(cls, parameters: ElasticIpParameters) -> tuple[Permission, ...]:
        """Associate this address with this ENI, as far as the parameters name it; see both."""
        arn = "arn:{partition}:ec2:{region}:{account}:"
        interface = f"{arn}network-interface/{parameters.interface or '*'}"
        associate = ("ec2:AssociateAddress",)
        address = (
            Permission(
                why="MoveElasticIp",
                actions=associate,
                resources=(f"{arn}elastic-ip/{parameters.allocation_id}",),
            )
            if parameters.allocation_id
            else Permission(
                why="MoveElasticIp",
                actions=associate,
                resources=(f"{arn}elastic-ip/*",),
                conditions={"StringEquals": {"ec2:PublicIpAddress": str(parameters.public_ip)}},
            )
        )
        return (
            address,
            Permission(why="TakeElasticIp", actions=associate, resources=(interface,)),
            Permission(
                why="SeeElasticIp",
                actions=(
                    "ec2:DescribeAddresses",
                    "ec2:DescribeInternetGateways",
                    "ec2:DescribeNetworkInterfaces",
                ),
            ),
        )

    async def _lead_to(self, interface: str) -> None:
        allocation = self.parameters.allocation_id or (await self._look()).allocation
        await self._associate(allocation, interface, authority=self.tools.authority)

    async def _why_not(self, interface: str) -> str | None:
        return (await self._look()).why_not(interface, self.parameters.private_address)

    async def _findings(self, eni: Mapping[str, Any]) -> list[Finding]:
        """Whether address and ENI can be joined, and whether this node is permitted to do so."""
        address = await self._look()
        findings = [
            *address_findings(address),
            *private_findings(eni, address, self.parameters.private_address),
            *await gateway_findings(self.tools.aws.ec2, eni["VpcId"]),
        ]
        if not findings:  # for those it would be refused anyhow
            await self._try_dry(address.allocation, eni["NetworkInterfaceId"])
        return findings

    async def _associate(self, allocation: str, interface: str, **more: Any) -> None:
        if private := self.parameters.private_address:
            more["PrivateIpAddress"] = str(private)
        await self.tools.aws.ec2(
            "associate_address",
            AllocationId=allocation,
            NetworkInterfaceId=interface,
            AllowReassociation=True,
            **more,
        )

    async def _try_dry(self, allocation: str, interface: str) -> None:
        """Return if AWS would do it; raises AwsError. Changes nothing, so that any node may ask."""
        try:
            await self._associate(allocation, interface, authority=ALWAYS, DryRun=True)
        except AwsError as error:
            if error.code != "DryRunOperation":  # "request would have succeeded"
                raise

    async def _look(self) -> Address:
        """The address as it is now; raises AwsError, NOT_FOUND when there is none."""
        public, allocation = self.parameters.public_ip, self.parameters.allocation_id
        name, value = ("public-ip", str(public)) if public else ("allocation-id", str(allocation))
        filters = [{"Name": name, "Values": [value]}]
        answer = await self.tools.aws.ec2("describe_addresses", Filters=filters)
        if not answer["Addresses"]:
            raise AwsError(
                AwsFault.NOT_FOUND,
                "DescribeAddresses",
                "NoSuchAddress",
                text=f"{value} is not an Elastic IP of this account in this region",
                step="`aws ec2 describe-addresses` lists those there are",
            )
        return read_address(answer["Addresses"][0])
