"""Builds the `Cloud` snapshot for `kage doctor` from read-only EC2 Describe calls."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from ipaddress import ip_network
from typing import Any

from agent.aws import AwsError
from agent.aws.errors import NETWORK_HINT
from agent.config.model import Address
from agent.doctor import topology
from agent.doctor.cloud import (
    Cloud,
    Instance,
    PathInterface,
    SecurityGroup,
    SecurityGroupRule,
    VpcRouteTable,
)
from agent.doctor.contract import FactUnavailableError, require_fact
from agent.doctor.topology import Network, Topology
from recovery_kits.contract import Aws, Permission
from recovery_kits.route.tables import PROPAGATED

_MAX_FILTER_VALUES = 150  # EC2 accepts 200 values in all filters of a request together.

PERMISSION = Permission(
    why="Doctor",
    actions=(
        "ec2:DescribeDhcpOptions",
        "ec2:DescribeInstances",
        "ec2:DescribeNatGateways",
        "ec2:DescribeNetworkInterfaces",
        "ec2:DescribeRouteTables",
        "ec2:DescribeSecurityGroups",
        "ec2:DescribeSubnets",
        "ec2:DescribeVpcEndpoints",
        "ec2:DescribeVpcs",
    ),
)


async def describe_cloud(aws: Aws, addresses: Collection[Address], devices: Collection[str] = ()) -> Cloud:
    """Fetch the ENIs that have `addresses`, with their instances, security groups, VPCs, routes and subnets.

    `devices` names the local network devices to resolve to ENI IDs. AWS errors are not raised; each is stored
    in the fields of the result that it affects.
    """
    instance_id = await _local_instance_id(aws)
    found = await _find_interfaces(
        aws, addresses, None if isinstance(instance_id, FactUnavailableError) else instance_id
    )
    if isinstance(found, FactUnavailableError):
        return Cloud(
            local_instance_id=instance_id,
            interfaces=found,
            instances=found,
            groups=found,
            vpcs=found,
            tables=found,
            subnets=found,
            topology=found,
        )
    interfaces = _by_address(
        found, addresses, None if isinstance(instance_id, FactUnavailableError) else instance_id
    )
    used = interfaces.values()
    vpcs = sorted({interface.vpc for interface in used})
    vpc_filter = _filter("vpc-id", vpcs)
    instances, groups, vpc_items, tables, subnets = await asyncio.gather(
        _describe(
            aws,
            "describe_instances",
            _parse_instances,
            InstanceIds=_unique_ids(interface.instance for interface in used),
        ),
        _describe(
            aws,
            "describe_security_groups",
            parse_groups,
            GroupIds=_unique_ids(group_id for interface in used for group_id in interface.groups),
        ),
        _describe(aws, "describe_vpcs", _index_vpcs, VpcIds=vpcs),
        _describe(aws, "describe_route_tables", parse_tables, Filters=vpc_filter),
        _describe(aws, "describe_subnets", topology.parse_subnets, Filters=vpc_filter),
    )
    return Cloud(
        local_instance_id=instance_id,
        devices=await _resolve_devices(aws, devices),
        interfaces=interfaces,
        instances=instances,
        groups=groups,
        vpcs=_map_values(vpc_items, parse_blocks),
        tables=tables,
        subnets=_map_values(subnets, lambda subnet: subnet.vpc),
        topology=await _describe_topology(aws, vpcs, vpc_items=vpc_items, tables=tables, subnets=subnets),
    )


async def describe_own_groups(
    aws: Aws, addresses: Collection[Address]
) -> tuple[dict[str, PathInterface], dict[str, SecurityGroup]]:
    """Fetch the ENIs that have `addresses`, by address, and the security groups of this host's among them.

    Raise FactUnavailableError if a call fails.
    """
    instance_id = require_fact(await _local_instance_id(aws))
    found = require_fact(await _find_interfaces(aws, addresses, instance_id))
    ids = _unique_ids(group for eni in found if eni.instance == instance_id for group in eni.groups)
    groups = await _describe(aws, "describe_security_groups", parse_groups, GroupIds=ids)
    return _by_address(found, addresses, instance_id), require_fact(groups)


async def describe_hosts(
    aws: Aws, vpcs: Collection[str], *, addresses: Collection[Address], tag: tuple[str, str] | None
) -> tuple[dict[str, PathInterface], dict[str, SecurityGroup]]:
    """Fetch the ENIs in `vpcs` that have `addresses`, by address, and their security groups.

    `tag` adds the running instances with that key and value. Raise FactUnavailableError if a call fails.
    """
    scope, hosts = _filter("vpc-id", list(vpcs)), [str(address) for address in addresses]
    if tag is not None:
        filters = [*scope, *_filter(f"tag:{tag[0]}", [tag[1]]), *_filter("instance-state-name", ["running"])]
        hosts += require_fact(await _describe(aws, "describe_instances", _index_addresses, Filters=filters))
    interfaces = dict[str, PathInterface]()
    for start in range(0, len(hosts), _MAX_FILTER_VALUES):
        batch = hosts[start : start + _MAX_FILTER_VALUES]
        filters = [*scope, *_filter("addresses.private-ip-address", batch)]
        found = await _describe(aws, "describe_network_interfaces", parse_interfaces, Filters=filters)
        interfaces |= {
            host: eni for eni in require_fact(found).values() for host in batch if host in eni.addresses
        }
    ids = _unique_ids(group for eni in interfaces.values() for group in eni.groups)
    groups = await _describe(aws, "describe_security_groups", parse_groups, GroupIds=ids)
    return interfaces, require_fact(groups)


def _index_addresses(response: Mapping[str, Any]) -> dict[str, str]:
    found = (item for reservation in response["Reservations"] for item in reservation["Instances"])
    return {item["PrivateIpAddress"]: item["InstanceId"] for item in found if "PrivateIpAddress" in item}


async def _describe_topology(
    aws: Aws,
    vpcs: list[str],
    *,
    vpc_items: Mapping[str, Mapping[str, Any]] | FactUnavailableError,
    tables: Mapping[str, VpcRouteTable] | FactUnavailableError,
    subnets: Mapping[str, topology.Subnet] | FactUnavailableError,
) -> Topology:
    """Fetch the NAT gateways, NAT instances, endpoints and DHCP options of `vpcs`."""
    vpc_filter = _filter("vpc-id", vpcs)
    nat_gateways, nat_instances, endpoints, dhcp_options = await asyncio.gather(
        _describe(aws, "describe_nat_gateways", topology.parse_nat_gateways, Filters=vpc_filter),
        _describe_nat_instances(aws, tables),
        _describe(aws, "describe_vpc_endpoints", topology.parse_endpoints, Filters=vpc_filter),
        _describe_dhcp_options(aws, vpc_items),
    )
    return Topology(
        subnets=subnets,
        nat_gateways=nat_gateways,
        nat_instances=nat_instances,
        endpoints=endpoints,
        dhcp_options=dhcp_options,
    )


async def _describe_nat_instances(
    aws: Aws, tables: Mapping[str, VpcRouteTable] | FactUnavailableError
) -> dict[str, topology.Forwarder] | FactUnavailableError:
    """Fetch the ENIs that routes point to, except for host routes, which carry virtual addresses."""
    if isinstance(tables, FactUnavailableError):
        return tables
    routes = [route for table in tables.values() for route in table.routes]
    targets = _unique_ids(route.target for route in routes if route.destination.num_addresses > 1)
    found = dict[str, topology.Forwarder]()
    for name, prefix in (("network-interface-id", "eni-"), ("attachment.instance-id", "i-")):
        filters = _filter(name, [target for target in targets if target.startswith(prefix)])
        response = await _describe(
            aws, "describe_network_interfaces", topology.parse_nat_instances, Filters=filters
        )
        if isinstance(response, FactUnavailableError):
            return response
        found |= response
    return found


async def _describe_dhcp_options(
    aws: Aws, vpc_items: Mapping[str, Mapping[str, Any]] | FactUnavailableError
) -> dict[str, topology.DhcpOptions] | FactUnavailableError:
    """Fetch the DHCP option set of each VPC that has one."""
    if isinstance(vpc_items, FactUnavailableError):
        return vpc_items
    ids = {vpc: item.get("DhcpOptionsId", "") for vpc, item in vpc_items.items()}
    wanted = _unique_ids(id_ for id_ in ids.values() if id_.startswith("dopt-"))  # "default" means none.
    found = await _describe(aws, "describe_dhcp_options", topology.parse_dhcp_options, DhcpOptionsIds=wanted)
    if isinstance(found, FactUnavailableError):
        return found
    return {vpc: found[id_] for vpc, id_ in ids.items() if id_ in found}


def _filter(name: str, values: list[str]) -> list[dict[str, Any]]:
    return [{"Name": name, "Values": values}] if values else []


def _map_values[T](
    fact: Mapping[str, Any] | FactUnavailableError, convert: Callable[[Any], T]
) -> dict[str, T] | FactUnavailableError:
    if isinstance(fact, FactUnavailableError):
        return fact
    try:
        return {key: convert(item) for key, item in fact.items()}
    except KeyError as error:
        return _to_incomplete("EC2", error)


async def _local_instance_id(aws: Aws) -> str | FactUnavailableError:
    try:
        return (await aws.identity()).instance_id
    except AwsError as error:
        return _to_unavailable(error)


async def _resolve_devices(aws: Aws, names: Collection[str]) -> dict[str, str]:
    """Map the local network devices `names` to their ENI IDs, omitting those that cannot be resolved."""
    found = dict[str, str]()
    for name in names:
        with suppress(AwsError):
            found[name] = (await aws.identity()).interface(name)
    return found


async def _describe[T](
    aws: Aws, operation: str, parse: Callable[[Mapping[str, Any]], dict[str, T]], **selectors: Any
) -> dict[str, T] | FactUnavailableError:
    """Call an EC2 Describe operation and return the parsed response, or the error if the call fails.

    If all `selectors` are empty, return an empty result without calling EC2, which would otherwise describe
    every resource in the account.
    """
    if not any(selectors.values()):
        return {}
    try:
        response = await aws.ec2(operation, **selectors)
    except AwsError as error:
        return _to_unavailable(error)
    try:
        return parse(response)
    except KeyError as error:
        return _to_incomplete(operation, error)


def _to_incomplete(source: str, error: KeyError) -> FactUnavailableError:
    """Return the error for a missing field. EC2 declares every field of a response as optional."""
    return FactUnavailableError(
        f"{source}: the response lacks the field {error}",
        "run the command again, because the resource may just have been created or deleted",
    )


def _to_unavailable(error: AwsError) -> FactUnavailableError:
    return FactUnavailableError(f"{error.operation}: {error.code}: {error.text}", error.step or NETWORK_HINT)


async def _find_interfaces(
    aws: Aws, addresses: Collection[Address], instance_id: str | None
) -> list[PathInterface] | FactUnavailableError:
    """Return the ENIs that have any of `addresses`, searching this host's VPC first.

    Addresses that are not found there are searched for in the whole account. That search is slow in an
    account with many ENIs, and can match ENIs of other VPCs that use the same address range.
    """
    instance_filter = [{"Name": "attachment.instance-id", "Values": [instance_id]}] if instance_id else []
    local_interfaces = await _describe(
        aws, "describe_network_interfaces", parse_interfaces, Filters=instance_filter
    )
    if isinstance(local_interfaces, FactUnavailableError):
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
            response = await _describe(aws, "describe_network_interfaces", parse_interfaces, Filters=filters)
            if isinstance(response, FactUnavailableError):
                return response
            found += response.values()
    return found


def _by_address(
    found: list[PathInterface], addresses: Collection[Address], instance_id: str | None
) -> dict[str, PathInterface]:
    """Map each address to the ENI that has it, preferring this host's VPC if several ENIs match."""
    local_vpcs = {
        interface.vpc for interface in found if interface.instance == instance_id and instance_id is not None
    }
    found = sorted(found, key=lambda interface: interface.vpc not in local_vpcs)
    by_address: dict[str, PathInterface] = {}
    for address in map(str, addresses):
        for interface in found:
            if address in interface.addresses:
                by_address.setdefault(address, interface)
    return by_address


def _unique_ids(ids: Any) -> list[str]:
    return sorted({id_ for id_ in ids if id_})


def parse_interfaces(response: Mapping[str, Any]) -> dict[str, PathInterface]:
    """Parse a DescribeNetworkInterfaces response into the ENIs by ID."""
    return {item["NetworkInterfaceId"]: _parse_interface(item) for item in response["NetworkInterfaces"]}


def _parse_interface(item: Mapping[str, Any]) -> PathInterface:
    attachment = item.get("Attachment") or {}
    addresses = [entry["PrivateIpAddress"] for entry in item.get("PrivateIpAddresses", ())]
    addresses += [entry["Ipv6Address"] for entry in item.get("Ipv6Addresses", ())]
    return PathInterface(
        id=item["NetworkInterfaceId"],
        addresses=frozenset(addresses),
        vpc=item["VpcId"],
        groups=tuple(entry["GroupId"] for entry in item.get("Groups", ())),
        checks_source=item.get("SourceDestCheck", True),
        instance=attachment.get("InstanceId"),
        index=attachment.get("DeviceIndex"),
        subnet=item["SubnetId"],
    )


def _parse_instances(response: Mapping[str, Any]) -> dict[str, Instance]:
    found = (item for reservation in response["Reservations"] for item in reservation["Instances"])
    return {item["InstanceId"]: _parse_instance(item) for item in found}


def _parse_instance(item: Mapping[str, Any]) -> Instance:
    metadata = item.get("MetadataOptions", {})
    return Instance(
        id=item["InstanceId"],
        state=item["State"]["Name"],
        zone=item["Placement"]["AvailabilityZone"],
        has_profile=bool(item.get("IamInstanceProfile")),
        metadata_endpoint=metadata.get("HttpEndpoint"),
        hop_limit=metadata.get("HttpPutResponseHopLimit"),
        subnet=item.get("SubnetId", ""),
        interface_count=len(item.get("NetworkInterfaces", ())),
        public_subnets=frozenset(
            interface["SubnetId"]
            for interface in item.get("NetworkInterfaces", ())
            if interface.get("Association", {}).get("PublicIp")
        ),
    )


def parse_groups(response: Mapping[str, Any]) -> dict[str, SecurityGroup]:
    """Parse a DescribeSecurityGroups response into the groups by ID."""
    return {
        group["GroupId"]: SecurityGroup(
            id=group["GroupId"],
            incoming=tuple(map(_parse_rule, group.get("IpPermissions", ()))),
            outgoing=tuple(map(_parse_rule, group.get("IpPermissionsEgress", ()))),
        )
        for group in response["SecurityGroups"]
    }


def _parse_rule(item: Mapping[str, Any]) -> SecurityGroupRule:
    ranges = [entry["CidrIp"] for entry in item.get("IpRanges", ())]
    ranges += [entry["CidrIpv6"] for entry in item.get("Ipv6Ranges", ())]
    return SecurityGroupRule(
        protocol=item["IpProtocol"],
        from_port=item.get("FromPort"),
        to_port=item.get("ToPort"),
        networks=tuple(ip_network(entry, strict=False) for entry in ranges),
        groups=tuple(entry["GroupId"] for entry in item.get("UserIdGroupPairs", ()) if "GroupId" in entry),
        prefix_lists=tuple(entry["PrefixListId"] for entry in item.get("PrefixListIds", ())),
    )


def _index_vpcs(response: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    return {vpc["VpcId"]: vpc for vpc in response["Vpcs"]}


def parse_blocks(vpc: Mapping[str, Any]) -> tuple[Network, ...]:
    """Return the CIDR blocks of a VPC, starting with the primary one."""
    blocks = [vpc["CidrBlock"], *(entry["CidrBlock"] for entry in vpc.get("CidrBlockAssociationSet", ()))]
    blocks += [entry["Ipv6CidrBlock"] for entry in vpc.get("Ipv6CidrBlockAssociationSet", ())]
    return tuple(map(ip_network, dict.fromkeys(blocks)))


def parse_tables(response: Mapping[str, Any]) -> dict[str, VpcRouteTable]:
    """Parse a DescribeRouteTables response into the tables by ID."""
    return {item["RouteTableId"]: _parse_table(item) for item in response["RouteTables"]}


def _parse_table(item: Mapping[str, Any]) -> VpcRouteTable:
    associations = item.get("Associations", ())
    return VpcRouteTable(
        id=item["RouteTableId"],
        vpc=item["VpcId"],
        subnets=tuple(entry["SubnetId"] for entry in associations if entry.get("SubnetId")),
        main=any(entry.get("Main") for entry in associations),
        tags={entry["Key"]: entry["Value"] for entry in item.get("Tags", ())},
        destinations=frozenset(
            entry[key]
            for entry in item.get("Routes", ())
            if entry.get("Origin") != PROPAGATED
            for key in ("DestinationCidrBlock", "DestinationIpv6CidrBlock", "DestinationPrefixListId")
            if entry.get(key)
        ),
        routes=topology.parse_routes(item),
    )
