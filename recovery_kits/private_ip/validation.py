"""Checks that `kage check` runs on a secondary private IP address and its ENI.

A private address cannot leave its subnet, and a subnet lies in one availability zone. Each node checks that
the address belongs to its own subnet, which can succeed on all nodes only if they share that subnet. For its
peers, a node checks only the availability zone.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Any

from recovery_kits.contract import Ec2, Finding

RESERVED_FIRST = 4  # AWS reserves the first four addresses of each subnet, and the last one.
USE_A_ROUTE = "for nodes in different subnets, use the route kit with an address outside the VPC's CIDR range"
Eni = Mapping[str, Any]  # One entry of a DescribeNetworkInterfaces response.


@dataclass(frozen=True)
class AssignmentValidator:
    """Validator for the assignment of a secondary private address to this node's network interface (ENI).

    `own_eni` is EC2's description of that interface. `peers` maps the name of each other node to the
    addresses of its comm paths.
    """

    ec2: Ec2
    address: IPv4Address
    own_eni: Eni
    peers: Mapping[str, Sequence[str]]

    async def findings(self) -> list[Finding]:
        """Report problems that would fail the assignment, or take another instance's address.

        Raises AwsError if an EC2 call fails.
        """
        others = await self._related_enis()
        return [
            *await self._subnet_findings(),
            *self._peer_findings(others),
            *self._holder_findings(others),
            *await self._limit_findings(),
        ]

    async def _related_enis(self) -> list[Eni]:
        """Fetch the ENIs in this VPC that have the configured address or a comm path address of a peer."""
        addresses = [str(self.address), *(path for paths in self.peers.values() for path in paths)]
        filters = [
            {"Name": "vpc-id", "Values": [self.own_eni["VpcId"]]},
            {"Name": "addresses.private-ip-address", "Values": addresses},
        ]
        response = await self.ec2("describe_network_interfaces", Filters=filters)
        return list(response["NetworkInterfaces"])

    async def _subnet_findings(self) -> list[Finding]:
        (subnet,) = (await self.ec2("describe_subnets", SubnetIds=[self.own_eni["SubnetId"]]))["Subnets"]
        network, name = IPv4Network(subnet["CidrBlock"]), subnet["SubnetId"]
        label = f"{name} ({network}, {subnet['AvailabilityZone']})"
        if self.address not in network:
            interface = self.own_eni["NetworkInterfaceId"]
            problem = (
                f"{self.address} cannot be assigned to {interface} because it is outside the subnet {label}"
            )
            return [Finding(problem, f"choose an address in {network}; {USE_A_ROUTE}")]
        offset = int(self.address) - int(network.network_address)
        if offset < RESERVED_FIRST or self.address == network.broadcast_address:
            problem = f"{self.address} is reserved by AWS in the subnet {label}"
            return [Finding(problem, f"choose another address in {network}")]
        return []

    def _peer_findings(self, enis: Sequence[Eni]) -> Iterator[Finding]:
        zone = self.own_eni["AvailabilityZone"]
        for peer, paths in self.peers.items():
            for eni in enis:
                if _addresses(eni).keys() & set(paths) and eni["AvailabilityZone"] != zone:
                    problem = (
                        f"{peer} is in {eni['AvailabilityZone']}, but the subnet of {self.address} "
                        f"is in {zone}"
                    )
                    yield Finding(problem, f"{USE_A_ROUTE}; or run the hierarchy in one zone")
                    break

    def _holder_findings(self, enis: Sequence[Eni]) -> Iterator[Finding]:
        """Report the address if it is a primary address, or is assigned outside the hierarchy.

        The second check is skipped unless the instance of every peer could be identified.
        """
        peer_instances = {peer: _instances(enis, paths) for peer, paths in self.peers.items()}
        cluster = {_instance(self.own_eni)}.union(*peer_instances.values())
        for holder in enis:
            assignment = _addresses(holder).get(str(self.address))
            if assignment is None:
                continue
            name, instance = holder["NetworkInterfaceId"], _instance(holder)
            if assignment.get("Primary"):
                problem = f"{self.address} is the primary address of {name} and cannot be moved"
                yield Finding(problem, "choose an address that is not assigned to any ENI")
            elif instance not in cluster and all(peer_instances.values()):
                problem = (
                    f"{self.address} is assigned to {name} (attached to {instance or 'no instance'}), which "
                    "does not belong to a node of this hierarchy"
                )
                command = f"aws ec2 unassign-private-ip-addresses --network-interface-id {name}"
                remedy = f"choose another address, or run: {command} --private-ip-addresses {self.address}"
                yield Finding(problem, remedy)

    async def _limit_findings(self) -> list[Finding]:
        """Report an ENI that already has the maximum number of addresses for its instance type."""
        instance, assigned = _instance(self.own_eni), _addresses(self.own_eni)
        if not instance or str(self.address) in assigned:
            return []
        response = await self.ec2("describe_instances", InstanceIds=[instance])
        instance_type = response["Reservations"][0]["Instances"][0]["InstanceType"]
        (type_info,) = (await self.ec2("describe_instance_types", InstanceTypes=[instance_type]))[
            "InstanceTypes"
        ]
        limit = int(type_info["NetworkInfo"]["Ipv4AddressesPerInterface"])
        if len(assigned) + len(self.own_eni.get("Ipv4Prefixes", ())) < limit:
            return []
        interface = self.own_eni["NetworkInterfaceId"]
        problem = (
            f"{interface} already has {limit} addresses, the maximum per ENI for the type {instance_type}"
        )
        return [
            Finding(
                problem,
                "to make room for the address, unassign another address from the ENI, "
                "use another ENI, or use a larger instance type",
            )
        ]


def _addresses(eni: Eni) -> dict[str, Mapping[str, Any]]:
    return {entry["PrivateIpAddress"]: entry for entry in eni["PrivateIpAddresses"]}


def _instance(eni: Eni) -> str:
    """Return the ID of the instance to which the ENI is attached, or "" if there is none."""
    return str(eni.get("Attachment", {}).get("InstanceId", ""))


def _instances(enis: Sequence[Eni], addresses: Sequence[str]) -> set[str]:
    """Return the instance IDs of those `enis` that have at least one of `addresses`."""
    return {_instance(eni) for eni in enis if _addresses(eni).keys() & set(addresses)}
