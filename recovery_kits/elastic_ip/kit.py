"""Recovery kit that associates an Elastic IP with the active node's network interface (ENI).

The actions and their invariants are defined in `recovery_kits.aws.address_kit`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Annotated, Any, ClassVar

from msgspec import Meta

from agent.aws import AwsError, AwsFault
from agent.config.errors import BadParameter
from agent.core.model import Thing
from recovery_kits.aws.address_kit import FloatingAddressKit
from recovery_kits.aws.eni_lookup import DeviceParameter, InterfaceParameter
from recovery_kits.contract import ALWAYS, Finding, Permission, Tools
from recovery_kits.elastic_ip.address import Address, parse_address
from recovery_kits.elastic_ip.validation import address_findings, gateway_findings, private_address_findings
from recovery_kits.linux.connections import DynamicAddresses

AllocationId = Annotated[
    str, Meta(pattern=r"^eipalloc-[0-9a-f]{8,17}\Z", examples=["eipalloc-0123456789abcdef0"])
]


@dataclass(frozen=True, kw_only=True)
class ElasticIpParameters:
    """Parameters of a resource with `kit = "elastic-ip"`."""

    allocation_id: Annotated[
        AllocationId | None,
        Meta(
            description="The allocation ID of the Elastic IP. Set either this or `public_ip`.",
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ] = None
    public_ip: Annotated[
        IPv4Address | None,
        Meta(
            description="The public address of the Elastic IP, as an alternative to `allocation_id`.",
            extra={"same_on_all_nodes": True},
        ),
    ] = None
    device: DeviceParameter = "eth0"
    interface: InterfaceParameter = None
    private_address: Annotated[
        IPv4Address | None,
        Meta(
            description="The private address of the ENI to associate the Elastic IP with. Defaults to the "
            "ENI's primary address."
        ),
    ] = None

    def __post_init__(self) -> None:
        """Require exactly one of `allocation_id` and `public_ip`."""
        if self.allocation_id and self.public_ip:
            raise BadParameter("public_ip", "cannot be combined with allocation_id; remove one of them")
        if not (self.allocation_id or self.public_ip):
            raise BadParameter(
                "allocation_id", "missing; set allocation_id or public_ip to select the Elastic IP"
            )


class ElasticIpKit(FloatingAddressKit[ElasticIpParameters], DynamicAddresses):
    """Recovery kit that associates one Elastic IP with a network interface (ENI) of the active node."""

    kind = "elastic-ip"
    summary = "an Elastic IP that is associated with the active node"
    Parameters: ClassVar[type[Any]] = ElasticIpParameters
    names = "`allocation_id`, `public_ip` or `interface`"
    is_behind_nat = True

    def __init__(self, parameters: ElasticIpParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._private_addresses: tuple[IPv4Address, ...] = ()

    def current_addresses(self) -> tuple[IPv4Address, ...]:
        """Return the private address of this node with which the Elastic IP was last seen associated."""
        return self._private_addresses

    @classmethod
    def touches(cls, parameters: ElasticIpParameters) -> tuple[Thing, ...]:
        """Return the Elastic IP that this resource manages, identified as in the configuration."""
        return (Thing(f"Elastic IP {parameters.allocation_id or parameters.public_ip}"),)

    async def touches_here(self) -> tuple[Thing, ...]:
        """Return the managed Elastic IP, identified by the public address that EC2 reports.

        This detects a conflict between one resource that uses `allocation_id` and another that uses
        `public_ip`.
        """
        try:
            address = await self._describe_address()
        except AwsError as error:
            raise self.error("validate", str(error)) from error
        return (Thing(f"Elastic IP {address.public}"),)

    @classmethod
    def permissions(cls, parameters: ElasticIpParameters) -> tuple[Permission, ...]:
        """Return the IAM permissions to associate the Elastic IP with the ENI, and to describe both.

        The association is restricted to a specific ENI only if `interface` is set.
        """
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

    async def _assign_to(self, interface: str) -> None:
        allocation = self.parameters.allocation_id or (await self._describe_address()).allocation
        await self._associate(allocation, interface, authority=self.tools.authority)

    async def _describe_mismatch(self, interface: str) -> str | None:
        address = await self._describe_address()
        mismatch = address.describe_mismatch(interface, self.parameters.private_address)
        if mismatch is None and address.private:
            self._private_addresses = (IPv4Address(address.private),)
        return mismatch

    async def _findings(self, eni: Mapping[str, Any]) -> list[Finding]:
        """Check that the Elastic IP can be associated with `eni`, and that this node's IAM role may do so."""
        address = await self._describe_address()
        findings = [
            *address_findings(address),
            *private_address_findings(eni, address, self.parameters.private_address),
            *await gateway_findings(self.tools.aws.ec2, eni["VpcId"]),
        ]
        # If there are findings, the dry run could fail for the same reasons.
        return findings or await self._dry_run_association(address.allocation, eni["NetworkInterfaceId"])

    async def _associate(self, allocation: str, interface: str, **arguments: Any) -> None:
        if private := self.parameters.private_address:
            arguments["PrivateIpAddress"] = str(private)
        await self.tools.aws.ec2(
            "associate_address",
            AllocationId=allocation,
            NetworkInterfaceId=interface,
            AllowReassociation=True,
            **arguments,
        )

    async def _dry_run_association(self, allocation: str, interface: str) -> list[Finding]:
        """Dry-run the association. Return a finding for a denial, and raise AwsError for any other rejection.

        A dry run changes nothing, so it needs no authority over the hierarchy and can run on a standby.
        """
        try:
            await self._associate(allocation, interface, authority=ALWAYS, DryRun=True)
        except AwsError as error:
            if error.kind is AwsFault.AUTH:
                return [Finding(str(error), error.step, access=True, code="denied")]
            if error.code != "DryRunOperation":  # This code means that the request would have succeeded.
                raise
        return []

    async def _describe_address(self) -> Address:
        """Fetch the Elastic IP's current state from EC2.

        Raises AwsError if the call fails, with the kind NOT_FOUND if the address does not exist.
        """
        public, allocation = self.parameters.public_ip, self.parameters.allocation_id
        name, value = ("public-ip", str(public)) if public else ("allocation-id", str(allocation))
        filters = [{"Name": name, "Values": [value]}]
        response = await self.tools.aws.ec2("describe_addresses", Filters=filters)
        if not response["Addresses"]:
            raise AwsError(
                AwsFault.NOT_FOUND,
                "DescribeAddresses",
                "NoSuchAddress",
                text=f"{value} is not an Elastic IP of this account in this region",
                step="`aws ec2 describe-addresses` lists the existing addresses",
            )
        return parse_address(response["Addresses"][0])
