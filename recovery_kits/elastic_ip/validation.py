"""Checks that `kage check` runs on an Elastic IP, its ENI and its VPC. Each finding includes a remedy."""

from collections.abc import Mapping
from ipaddress import IPv4Address
from typing import Any

from recovery_kits.contract import Ec2, Finding
from recovery_kits.elastic_ip.address import Address


def address_findings(address: Address) -> list[Finding]:
    """Report an Elastic IP that was not allocated for use in a VPC."""
    if address.domain == "vpc":
        return []
    problem = (
        f"{address.public} cannot be associated with an ENI because its domain is "
        f"{address.domain or '(none)'} instead of vpc"
    )
    return [Finding(problem, "aws ec2 allocate-address --domain vpc")]


def private_address_findings(
    eni: Mapping[str, Any], address: Address, private: IPv4Address | None
) -> list[Finding]:
    """Check that the ENI has the target private address, and that no other Elastic IP uses it."""
    interface, wanted = eni["NetworkInterfaceId"], str(private or eni["PrivateIpAddress"])
    assigned = {entry["PrivateIpAddress"]: entry for entry in eni["PrivateIpAddresses"]}
    if wanted not in assigned:
        return [
            Finding(
                f"{wanted} is not an address of {interface}, which has {', '.join(assigned)}",
                "correct private_address for this node, or run: aws ec2 assign-private-ip-addresses "
                f"--network-interface-id {interface} --private-ip-addresses {wanted}",
                access=True,
            )
        ]
    association = assigned[wanted].get("Association", {})
    if association.get("AllocationId", address.allocation) == address.allocation:
        # There is no association, it is this Elastic IP's, or it is an auto-assigned public address, which
        # EC2 releases when the Elastic IP is associated.
        return []
    other = f"{association.get('PublicIp', '?')} ({association['AllocationId']})"
    return [
        Finding(
            f"{wanted} on {interface} already has the Elastic IP {other}, which this resource would replace",
            "set private_address to another address of the ENI, or run: aws ec2 disassociate-address "
            f"--association-id {association.get('AssociationId', '…')}",
        )
    ]


async def gateway_findings(ec2: Ec2, vpc: str) -> list[Finding]:
    """Report a VPC that has no internet gateway, which EC2 requires for associating an Elastic IP."""
    filters = [{"Name": "attachment.vpc-id", "Values": [vpc]}]
    if (await ec2("describe_internet_gateways", Filters=filters))["InternetGateways"]:
        return []
    command = f"aws ec2 attach-internet-gateway --internet-gateway-id igw-… --vpc-id {vpc}"
    return [Finding(f"{vpc} has no internet gateway, which an Elastic IP requires", command, access=True)]
