"""Builds the `Cloud` snapshot for `kage doctor` from read-only EC2 Describe calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from ipaddress import ip_network
from typing import Any, TypeVar

from agent.aws import AwsError
from agent.config.model import Address
from agent.doctor.cloud import (
    Cloud,
    Instance,
    Network,
    PathInterface,
    SecurityGroup,
    SecurityGroupRule,
    SubnetsTable,
)
from agent.doctor.contract import Untold
from recovery_kits.contract import Aws, Permission
from recovery_kits.route.tables import PROPAGATED

T = TypeVar("T")

PERMISSION = Permission(
    why="Doctor",
    actions=(
        "ec2:DescribeInstances",
        "ec2:DescribeNetworkInterfaces",
        "ec2:DescribeRouteTables",
        "ec2:DescribeSecurityGroups",
        "ec2:DescribeSubnets",
        "ec2:DescribeVpcs",
    ),
)
_STEP = "check that this host can reach the AWS API (route, security group, VPC endpoint), then try again"


async def describe(aws: Aws, addresses: Collection[Address], devices: Collection[str] = ()) -> Cloud:
    """Fetch the ENIs that have `addresses`, with their instances, security groups, VPCs, routes and subnets.

    `devices` names the local network devices to resolve to ENI IDs. AWS errors are not raised; each is stored
    in the fields of the result that it affects.
    """
    instance_id = await _me(aws)
    found = await _interfaces(aws, addresses, None if isinstance(instance_id, Untold) else instance_id)
    if isinstance(found, Untold):
        return Cloud(
            me=instance_id,
            interfaces=found,
            instances=found,
            groups=found,
            vpcs=found,
            tables=found,
            subnets=found,
        )
    interfaces = _by_address(found, addresses, None if isinstance(instance_id, Untold) else instance_id)
    used = interfaces.values()
    vpcs = sorted({interface.vpc for interface in used})
    vpc_filter = [{"Name": "vpc-id", "Values": vpcs}]
    instances, groups, vpc_blocks, tables, subnets = await asyncio.gather(
        _ask(
            aws, "describe_instances", _instances, InstanceIds=_ids(interface.instance for interface in used)
        ),
        _ask(
            aws,
            "describe_security_groups",
            _groups,
            GroupIds=_ids(group_id for interface in used for group_id in interface.groups),
        ),
        _ask(aws, "describe_vpcs", _vpcs, VpcIds=vpcs),
        _ask(aws, "describe_route_tables", _tables, Filters=vpc_filter if vpcs else []),
        _ask(aws, "describe_subnets", _subnets, Filters=vpc_filter if vpcs else []),
    )
    return Cloud(
        me=instance_id,
        devices=await _devices(aws, devices),
        interfaces=interfaces,
        instances=instances,
        groups=groups,
        vpcs=vpc_blocks,
        tables=tables,
        subnets=subnets,
    )


async def _me(aws: Aws) -> str | Untold:
    try:
        return (await aws.identity()).instance_id
    except AwsError as error:
        return _untold(error)


async def _devices(aws: Aws, names: Collection[str]) -> dict[str, str]:
    """Map the local network devices `names` to their ENI IDs, omitting those that cannot be resolved."""
    found = dict[str, str]()
    for name in names:
        with suppress(AwsError):
            found[name] = (await aws.identity()).interface(name)
    return found


async def _ask(
    aws: Aws, operation: str, parse: Callable[[Mapping[str, Any]], dict[str, T]], **wanted: Any
) -> dict[str, T] | Untold:
    """Call an EC2 Describe operation and return the parsed response, or the error if the call fails.

    If all `selectors` are empty, return an empty result without calling EC2, which would otherwise describe
    every resource in the account.
    """
    if not any(wanted.values()):
        return {}
    try:
        return parse(await aws.ec2(operation, **wanted))
    except AwsError as error:
        return _untold(error)


def _untold(error: AwsError) -> Untold:
    return Untold(f"{error.operation}: {error.code}: {error.text}", error.step or _STEP)


async def _interfaces(
    aws: Aws, addresses: Collection[Address], me: str | None
) -> list[PathInterface] | Untold:
    """Return the ENIs that have any of `addresses`, searching this host's VPC first.

    Addresses that are not found there are searched for in the whole account. That search is slow in an
    account with many ENIs, and can match ENIs of other VPCs that use the same address range.
    """
    instance_filter = [{"Name": "attachment.instance-id", "Values": [me]}] if me else []
    local_interfaces = await _ask(
        aws, "describe_network_interfaces", _parse_interfaces, Filters=instance_filter
    )
    if isinstance(local_interfaces, Untold):
        return local_interfaces
    vpc_filter = (
        [{"Name": "vpc-id", "Values": sorted({interface.vpc for interface in local_interfaces.values()})}]
        if local_interfaces
        else []
    )
    found: list[PathInterface] = []
    for scope in (vpc_filter, []) if vpc_filter else ([],):
        known = set[str]().union(*(interface.addresses for interface in found))
        for name, version in (("addresses.private-ip-address", 4), ("ipv6-addresses.ipv6-address", 6)):
            values = [
                str(address)
                for address in addresses
                if address.version == version and str(address) not in known
            ]
            filters = [*scope, {"Name": name, "Values": values}] if values else []
            response = await _ask(aws, "describe_network_interfaces", _parse_interfaces, Filters=filters)
            if isinstance(response, Untold):
                return response
            found += response.values()
    return found


def _by_address(
    found: list[PathInterface], addresses: Collection[Address], me: str | None
) -> dict[str, PathInterface]:
    """Map each address to the ENI that has it, preferring this host's VPC if several ENIs match."""
    local_vpcs = {interface.vpc for interface in found if interface.instance == me and me is not None}
    found = sorted(found, key=lambda interface: interface.vpc not in local_vpcs)
    by_address: dict[str, PathInterface] = {}
    for address in map(str, addresses):
        for interface in found:
            if address in interface.addresses:
                by_address.setdefault(address, interface)
    return by_address


def _ids(ids: Any) -> list[str]:
    return sorted({id_ for id_ in ids if id_})


def _parse_interfaces(answer: Mapping[str, Any]) -> dict[str, PathInterface]:
    return {item["NetworkInterfaceId"]: _interface(item) for item in answer["NetworkInterfaces"]}


def _interface(said: Mapping[str, Any]) -> PathInterface:
    attachment = said.get("Attachment") or {}
    addresses = [entry["PrivateIpAddress"] for entry in said.get("PrivateIpAddresses", ())]
    addresses += [entry["Ipv6Address"] for entry in said.get("Ipv6Addresses", ())]
    return PathInterface(
        id=said["NetworkInterfaceId"],
        addresses=frozenset(addresses),
        vpc=said["VpcId"],
        groups=tuple(entry["GroupId"] for entry in said.get("Groups", ())),
        checks_source=said.get("SourceDestCheck", True),
        instance=attachment.get("InstanceId"),
        index=attachment.get("DeviceIndex"),
    )


def _instances(answer: Mapping[str, Any]) -> dict[str, Instance]:
    found = (item for reservation in answer["Reservations"] for item in reservation["Instances"])
    return {item["InstanceId"]: _instance(item) for item in found}


def _instance(said: Mapping[str, Any]) -> Instance:
    metadata = said.get("MetadataOptions", {})
    return Instance(
        id=said["InstanceId"],
        state=said["State"]["Name"],
        zone=said["Placement"]["AvailabilityZone"],
        has_profile=bool(said.get("IamInstanceProfile")),
        metadata_endpoint=metadata.get("HttpEndpoint"),
        hop_limit=metadata.get("HttpPutResponseHopLimit"),
    )


def _groups(answer: Mapping[str, Any]) -> dict[str, SecurityGroup]:
    return {
        group["GroupId"]: SecurityGroup(
            id=group["GroupId"],
            incoming=tuple(map(_rule, group.get("IpPermissions", ()))),
            outgoing=tuple(map(_rule, group.get("IpPermissionsEgress", ()))),
        )
        for group in answer["SecurityGroups"]
    }


def _rule(said: Mapping[str, Any]) -> SecurityGroupRule:
    ranges = [entry["CidrIp"] for entry in said.get("IpRanges", ())]
    ranges += [entry["CidrIpv6"] for entry in said.get("Ipv6Ranges", ())]
    return SecurityGroupRule(
        protocol=said["IpProtocol"],
        first=said.get("FromPort"),
        last=said.get("ToPort"),
        networks=tuple(ip_network(entry, strict=False) for entry in ranges),
        groups=tuple(entry["GroupId"] for entry in said.get("UserIdGroupPairs", ()) if "GroupId" in entry),
        lists=tuple(entry["PrefixListId"] for entry in said.get("PrefixListIds", ())),
    )


def _vpcs(answer: Mapping[str, Any]) -> dict[str, tuple[Network, ...]]:
    return {
        vpc["VpcId"]: tuple(
            ip_network(block[key])
            for set_key, key in (
                ("CidrBlockAssociationSet", "CidrBlock"),
                ("Ipv6CidrBlockAssociationSet", "Ipv6CidrBlock"),
            )
            for block in vpc.get(set_key, ())
        )
        for vpc in answer["Vpcs"]
    }


def _tables(answer: Mapping[str, Any]) -> dict[str, SubnetsTable]:
    return {item["RouteTableId"]: _table(item) for item in answer["RouteTables"]}


def _table(said: Mapping[str, Any]) -> SubnetsTable:
    associations = said.get("Associations", ())
    return SubnetsTable(
        id=said["RouteTableId"],
        vpc=said["VpcId"],
        subnets=tuple(entry["SubnetId"] for entry in associations if entry.get("SubnetId")),
        main=any(entry.get("Main") for entry in associations),
        tags={entry["Key"]: entry["Value"] for entry in said.get("Tags", ())},
        destinations=frozenset(
            entry[key]
            for entry in said.get("Routes", ())
            if entry.get("Origin") != PROPAGATED
            for key in ("DestinationCidrBlock", "DestinationIpv6CidrBlock", "DestinationPrefixListId")
            if entry.get(key)
        ),
    )


def _subnets(answer: Mapping[str, Any]) -> dict[str, str]:
    return {subnet["SubnetId"]: subnet["VpcId"] for subnet in answer["Subnets"]}
