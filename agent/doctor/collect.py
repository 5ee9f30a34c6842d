"""Asks AWS for a `Cloud`: one Describe of each kind, which change nothing."""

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
_STEP = "make sure that AWS can be reached from here (route, security group, VPC endpoint), then try again"


async def describe(aws: Aws, addresses: Collection[Address], devices: Collection[str] = ()) -> Cloud:
    """All that is told of whatever has these addresses, and of these devices here; raises nothing."""
    me = await _me(aws)
    found = await _interfaces(aws, addresses, None if isinstance(me, Untold) else me)
    if isinstance(found, Untold):
        return Cloud(
            me=me, interfaces=found, instances=found, groups=found, vpcs=found, tables=found, subnets=found
        )
    interfaces = _by_address(found, addresses, None if isinstance(me, Untold) else me)
    used = interfaces.values()
    vpcs = sorted({each.vpc for each in used})
    there = [{"Name": "vpc-id", "Values": vpcs}]
    instances, groups, ranges, tables, subnets = await asyncio.gather(
        _ask(aws, "describe_instances", _instances, InstanceIds=_ids(each.instance for each in used)),
        _ask(
            aws,
            "describe_security_groups",
            _groups,
            GroupIds=_ids(id_ for each in used for id_ in each.groups),
        ),
        _ask(aws, "describe_vpcs", _vpcs, VpcIds=vpcs),
        _ask(aws, "describe_route_tables", _tables, Filters=there if vpcs else []),
        _ask(aws, "describe_subnets", _subnets, Filters=there if vpcs else []),
    )
    return Cloud(
        me=me,
        devices=await _devices(aws, devices),
        interfaces=interfaces,
        instances=instances,
        groups=groups,
        vpcs=ranges,
        tables=tables,
        subnets=subnets,
    )


async def _me(aws: Aws) -> str | Untold:
    try:
        return (await aws.identity()).instance_id
    except AwsError as error:
        return _untold(error)


async def _devices(aws: Aws, names: Collection[str]) -> dict[str, str]:
    """The ENIs behind those of the devices that this machine has."""
    found = dict[str, str]()
    for name in names:
        with suppress(AwsError):
            found[name] = (await aws.identity()).interface(name)
    return found


async def _ask(
    aws: Aws, operation: str, parse: Callable[[Mapping[str, Any]], dict[str, T]], **wanted: Any
) -> dict[str, T] | Untold:
    """What AWS answers about `wanted`; nothing where nothing is: AWS would take that for everything."""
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
    """Every ENI of this machine's VPC that has one of the addresses.

    Where some aren't there, all of the account's, also those of other VPCs with the same range: with very
    many interfaces that takes EC2 long.
    """
    own = [{"Name": "attachment.instance-id", "Values": [me]}] if me else []
    here = await _ask(aws, "describe_network_interfaces", _parse_interfaces, Filters=own)
    if isinstance(here, Untold):
        return here
    near = [{"Name": "vpc-id", "Values": sorted({each.vpc for each in here.values()})}] if here else []
    found: list[PathInterface] = []
    for where in (near, []) if near else ([],):
        known = set[str]().union(*(each.addresses for each in found))
        for name, version in (("addresses.private-ip-address", 4), ("ipv6-addresses.ipv6-address", 6)):
            values = [str(each) for each in addresses if each.version == version and str(each) not in known]
            filters = [*where, {"Name": name, "Values": values}] if values else []
            answer = await _ask(aws, "describe_network_interfaces", _parse_interfaces, Filters=filters)
            if isinstance(answer, Untold):
                return answer
            found += answer.values()
    return found


def _by_address(
    found: list[PathInterface], addresses: Collection[Address], me: str | None
) -> dict[str, PathInterface]:
    """One ENI for each address; in this machine's VPC where several have it."""
    home = {each.vpc for each in found if each.instance == me and me is not None}
    found = sorted(found, key=lambda each: each.vpc not in home)
    first: dict[str, PathInterface] = {}
    for address in map(str, addresses):
        for each in found:
            if address in each.addresses:
                first.setdefault(address, each)
    return first


def _ids(ids: Any) -> list[str]:
    return sorted({each for each in ids if each})


def _parse_interfaces(answer: Mapping[str, Any]) -> dict[str, PathInterface]:
    return {each["NetworkInterfaceId"]: _interface(each) for each in answer["NetworkInterfaces"]}


def _interface(said: Mapping[str, Any]) -> PathInterface:
    attachment = said.get("Attachment") or {}
    addresses = [each["PrivateIpAddress"] for each in said.get("PrivateIpAddresses", ())]
    addresses += [each["Ipv6Address"] for each in said.get("Ipv6Addresses", ())]
    return PathInterface(
        id=said["NetworkInterfaceId"],
        addresses=frozenset(addresses),
        vpc=said["VpcId"],
        groups=tuple(each["GroupId"] for each in said.get("Groups", ())),
        checks_source=said.get("SourceDestCheck", True),
        instance=attachment.get("InstanceId"),
        index=attachment.get("DeviceIndex"),
    )


def _instances(answer: Mapping[str, Any]) -> dict[str, Instance]:
    found = (each for reservation in answer["Reservations"] for each in reservation["Instances"])
    return {each["InstanceId"]: _instance(each) for each in found}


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
        each["GroupId"]: SecurityGroup(
            id=each["GroupId"],
            incoming=tuple(map(_rule, each.get("IpPermissions", ()))),
            outgoing=tuple(map(_rule, each.get("IpPermissionsEgress", ()))),
        )
        for each in answer["SecurityGroups"]
    }


def _rule(said: Mapping[str, Any]) -> SecurityGroupRule:
    ranges = [each["CidrIp"] for each in said.get("IpRanges", ())]
    ranges += [each["CidrIpv6"] for each in said.get("Ipv6Ranges", ())]
    return SecurityGroupRule(
        protocol=said["IpProtocol"],
        first=said.get("FromPort"),
        last=said.get("ToPort"),
        networks=tuple(ip_network(each, strict=False) for each in ranges),
        groups=tuple(each["GroupId"] for each in said.get("UserIdGroupPairs", ()) if "GroupId" in each),
        lists=tuple(each["PrefixListId"] for each in said.get("PrefixListIds", ())),
    )


def _vpcs(answer: Mapping[str, Any]) -> dict[str, tuple[Network, ...]]:
    return {
        each["VpcId"]: tuple(
            ip_network(block[key])
            for list_, key in (
                ("CidrBlockAssociationSet", "CidrBlock"),
                ("Ipv6CidrBlockAssociationSet", "Ipv6CidrBlock"),
            )
            for block in each.get(list_, ())
        )
        for each in answer["Vpcs"]
    }


def _tables(answer: Mapping[str, Any]) -> dict[str, SubnetsTable]:
    return {each["RouteTableId"]: _table(each) for each in answer["RouteTables"]}


def _table(said: Mapping[str, Any]) -> SubnetsTable:
    associations = said.get("Associations", ())
    return SubnetsTable(
        id=said["RouteTableId"],
        vpc=said["VpcId"],
        subnets=tuple(each["SubnetId"] for each in associations if each.get("SubnetId")),
        main=any(each.get("Main") for each in associations),
        tags={each["Key"]: each["Value"] for each in said.get("Tags", ())},
        destinations=frozenset(
            each[key]
            for each in said.get("Routes", ())
            if each.get("Origin") != PROPAGATED
            for key in ("DestinationCidrBlock", "DestinationIpv6CidrBlock", "DestinationPrefixListId")
            if each.get(key)
        ),
    )


def _subnets(answer: Mapping[str, Any]) -> dict[str, str]:
    return {each["SubnetId"]: each["VpcId"] for each in answer["Subnets"]}
