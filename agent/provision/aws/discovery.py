"""Finds the nodes' EC2 instances by their private addresses, and reads the resources of their VPC."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from agent.config.model import Address
from agent.doctor.cloud import PathInterface, SecurityGroup, VpcRouteTable
from agent.doctor.collect import parse_blocks, parse_groups, parse_interfaces, parse_tables
from agent.doctor.topology import Network
from agent.guided.steps import StepError
from agent.provision.aws.account import Account
from agent.provision.aws.items.vpc import Rule, parse_rules
from agent.system.manual import page
from agent.system.text import shell_word
from agent.terminal import exits

_ADDRESS_FILTERS = {4: "addresses.private-ip-address", 6: "ipv6-addresses.ipv6-address"}


@dataclass(frozen=True, kw_only=True)
class Host:
    """The EC2 instance of a node or a witness."""

    address: Address
    interface: PathInterface  # The ENI that has the address.
    instance: str
    zone: str
    role: str | None  # The name of the IAM role. It is None for a witness, which does not call AWS.
    profile: str  # The ARN of the instance profile, or "".


@dataclass(frozen=True, kw_only=True)
class Site:
    """The current state of the AWS resources that a cluster uses."""

    account: str
    vpc: str
    blocks: tuple[Network, ...]
    nodes: tuple[Host, ...]
    witnesses: tuple[Host, ...]
    groups: Mapping[str, SecurityGroup]
    tables: Mapping[str, VpcRouteTable]
    role_sharers: tuple[str, ...]  # The other instances that have a node's instance profile.
    rules: tuple[Rule, ...] = ()  # The rules in `groups` that a set-up has added.


def discover(
    account: Account,
    nodes: Sequence[Address],
    witnesses: Sequence[Address],
    vpc: str | None,
    *,
    new_role: str = "",
) -> Site:
    """Find the instances that have the given addresses, in `vpc` or else in the only VPC that has them all.

    A node without a role will get `new_role`. Raise StepError if an instance is missing or ambiguous, or
    cannot be a node.
    """
    account_id: str = account.call("sts", "GetCallerIdentity")["Account"]
    where = f"{f'{vpc} in ' if vpc else ''}the region {account.region} of the account {account_id}"
    interfaces = _find_interfaces(account, [*nodes, *witnesses], vpc, where)
    vpc = interfaces[nodes[0]].vpc
    (vpc_item,) = account.call("ec2", "DescribeVpcs", VpcIds=[vpc])["Vpcs"]
    if vpc_item.get("OwnerId", account_id) != account_id:
        raise StepError(
            f"{vpc} is shared by the account {vpc_item['OwnerId']}, which alone can change its route tables",
            f"set up the account manually; "
            f"see {page('docs/tutorials/aws.md')} and `role_arn` of the route kit",
        )
    hosts = _describe_hosts(account, interfaces, nodes, new_role)
    group_ids = sorted({group for interface in interfaces.values() for group in interface.groups})
    groups = account.call("ec2", "DescribeSecurityGroups", GroupIds=group_ids)
    return Site(
        account=account_id,
        vpc=vpc,
        blocks=parse_blocks(vpc_item),
        nodes=tuple(hosts[address] for address in nodes),
        witnesses=tuple(hosts[address] for address in witnesses),
        groups=parse_groups(groups),
        rules=parse_rules(groups["SecurityGroups"]),
        tables=parse_tables(account.call("ec2", "DescribeRouteTables", Filters=[_filter("vpc-id", [vpc])])),
        role_sharers=_find_role_sharers(account, [hosts[address] for address in nodes]),
    )


def discover_second_path(account: Account, site: Site, addresses: Sequence[Address], new_role: str) -> Site:
    """Find the hosts by their second addresses. Raise StepError unless each is on another ENI of its host."""
    hosts, count = (*site.nodes, *site.witnesses), len(site.nodes)
    if len(set(addresses)) != len(hosts) or len(addresses) != len(hosts):
        hint = f"list the second addresses of {_join(host.address for host in hosts)}, in this order"
        raise StepError("--second-path needs one address for each host", hint, exits.USAGE)
    second = discover(account, addresses[:count], addresses[count:], site.vpc, new_role=new_role)
    for host, other in zip(hosts, (*second.nodes, *second.witnesses), strict=True):
        if other.instance != host.instance or other.interface.id == host.interface.id:
            text = f"{other.address} is not on a second network interface of {host.instance} ({host.address})"
            raise StepError(text, "check the addresses in --second-path, and their order", exits.USAGE)
    return second


def _find_role_sharers(account: Account, nodes: Sequence[Host]) -> tuple[str, ...]:
    """Return the IDs of the region's other instances that have the instance profile of a node."""
    instances = set(account.instances({"iam-instance-profile.arn": {node.profile for node in nodes} - {""}}))
    return tuple(sorted(instances - {node.instance for node in nodes}))


def _find_interfaces(
    account: Account, addresses: Sequence[Address], vpc: str | None, where: str
) -> dict[Address, PathInterface]:
    """Map each address to its ENI. All the ENIs are in one VPC and attached to instances."""
    filters = [_filter(_ADDRESS_FILTERS[addresses[0].version], addresses)]
    filters += [_filter("vpc-id", [vpc])] if vpc else []
    found = parse_interfaces(account.call("ec2", "DescribeNetworkInterfaces", Filters=filters))
    by_vpc: dict[str, dict[Address, PathInterface]] = {}
    for interface in found.values():
        for address in addresses:
            if interface.instance and str(address) in interface.addresses:
                by_vpc.setdefault(interface.vpc, {})[address] = interface
    missing = [address for address in addresses if not any(address in known for known in by_vpc.values())]
    if missing:
        raise StepError(
            f"no EC2 instance has the private address {_join(missing, ' or ')} in {where}",
            "check the address with `ip -brief address` on the node"
            if by_vpc
            else "if the nodes are in another region or account, add --region or --profile",
        )
    complete = sorted(name for name, known in by_vpc.items() if len(known) == len(addresses))
    if len(complete) > 1:
        raise StepError(
            f"several VPCs have instances with the addresses {_join(addresses)}: {_join(complete)}",
            "select the cluster's VPC with --vpc",
        )
    if not complete:
        places = "; ".join(f"{name} has {_join(known)}" for name, known in sorted(by_vpc.items()))
        raise StepError(f"the nodes are not in one VPC: {places}", "check the addresses in --nodes")
    return by_vpc[complete[0]]


def _describe_hosts(
    account: Account, interfaces: Mapping[Address, PathInterface], nodes: Sequence[Address], new_role: str
) -> dict[Address, Host]:
    addresses: dict[str, Address] = {}
    for address, interface in interfaces.items():
        if (other := addresses.setdefault(str(interface.instance), address)) != address:
            raise StepError(
                f"{other} and {address} belong to the same instance, {interface.instance}",
                "list one address of each node",
            )
    reservations = account.call("ec2", "DescribeInstances", InstanceIds=sorted(addresses))["Reservations"]
    items = {item["InstanceId"]: item for reservation in reservations for item in reservation["Instances"]}
    return {
        address: Host(
            address=address,
            interface=interfaces[address],
            instance=instance,
            zone=items[instance]["Placement"]["AvailabilityZone"],
            role=_find_role(account, address, items[instance], new_role) if address in nodes else None,
            profile=items[instance].get("IamInstanceProfile", {}).get("Arn", ""),
        )
        for instance, address in addresses.items()
    }


def _find_role(account: Account, address: Address, item: Mapping[str, Any], new_role: str) -> str:
    """Return the name of the IAM role whose credentials the agent on an instance gets."""
    instance = item["InstanceId"]
    if item.get("MetadataOptions", {}).get("HttpEndpoint") == "disabled":
        raise StepError(
            f"{instance} ({address}) has the instance metadata service disabled, so its agent would have no "
            "AWS credentials",
            "run `aws ec2 modify-instance-metadata-options --instance-id "
            f"{instance} --http-endpoint enabled`",
        )
    if not item.get("IamInstanceProfile"):
        if new_role:
            return new_role
        raise StepError(
            f"{instance} ({address}) has no instance profile, so there is no IAM role to add the policy to",
            "add --create-role, or attach a role of your own, which needs no permissions yet, with "
            f"`aws ec2 associate-iam-instance-profile --instance-id {instance} --iam-instance-profile "
            "Name=PROFILE`",
        )
    name = item["IamInstanceProfile"]["Arn"].rpartition("/")[2]
    roles = account.call("iam", "GetInstanceProfile", InstanceProfileName=name)["InstanceProfile"]["Roles"]
    if not roles:
        raise StepError(
            f"the instance profile {name} of {instance} ({address}) contains no IAM role",
            "run `aws iam add-role-to-instance-profile --instance-profile-name "
            f"{shell_word(name)} --role-name ROLE`",
        )
    return str(roles[0]["RoleName"])


def _filter(name: str, values: Iterable[object]) -> dict[str, Any]:
    return {"Name": name, "Values": [str(value) for value in values]}


def _join(values: Iterable[object], separator: str = ", ") -> str:
    return separator.join(map(str, values))
