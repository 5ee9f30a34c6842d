"""Finds what carries a cluster's name in an account, whether or not it is recorded."""

import json
from collections.abc import Iterable, Iterator
from typing import Any

from agent.guided.conventions import route_table_tag
from agent.provision.aws.account import Account
from agent.provision.aws.items.base import Item
from agent.provision.aws.items.iam import Policy, list_inline_policies
from agent.provision.aws.items.vpc import RULE_PREFIX, Member, Rule, TableTag, parse_rules


def find_named_items(account: Account, cluster: str) -> dict[str, list[Item]]:
    """Return the route table tags and the security group rules that name the cluster, by VPC."""
    found: dict[str, list[Item]] = {}
    key, value = route_table_tag(cluster)
    for table in account.search("RouteTables", {f"tag:{key}": [value]}):
        found.setdefault(table["VpcId"], []).append(TableTag(table["RouteTableId"], key, value))
    for group in account.search("SecurityGroups", {}):
        for rule in parse_rules([group]):
            if rule.description.startswith(f"{RULE_PREFIX}{cluster}:"):
                found.setdefault(group["VpcId"], []).append(rule)
    return found


def find_hosts(account: Account, vpc: str, items: Iterable[Item], addresses: Iterable[str]) -> list[Member]:
    """Return the instances that are not terminated and are members, or have the address of one."""
    items = list(items)
    members = [item for item in items if isinstance(item, Member)]
    known = {*addresses, *(member.address for member in members)}
    known.update(item.block.partition("/")[0] for item in items if isinstance(item, Rule))
    hosts = []
    for instance, found in sorted(account.instances({"vpc-id": [vpc]}).items()):
        places = [place for place in list_addresses(found) if place[1] in known]
        places += [(member.interface, member.address) for member in members if member.instance == instance]
        if places:
            hosts.append(Member(instance, *places[0], _find_role(account, found)))
    return hosts


def find_policies(account: Account, roles: Iterable[str]) -> Iterator[Policy]:
    """Yield the inline policies of the roles that are named after any cluster."""
    for role in sorted(set(roles) - {""}):
        for name in list_inline_policies(account, role):
            if name.startswith("kagemusha-"):
                yield Policy(role, name, json.dumps(Policy(role, name, "[]").read(account)["Statement"]))


def list_addresses(instance: Any) -> Iterator[tuple[str, str]]:
    """Yield the interface and the text of each private address in an instance's description."""
    for interface in instance.get("NetworkInterfaces", ()):
        for field, key in (("PrivateIpAddresses", "PrivateIpAddress"), ("Ipv6Addresses", "Ipv6Address")):
            yield from ((interface["NetworkInterfaceId"], entry[key]) for entry in interface.get(field, ()))


def _find_role(account: Account, instance: Any) -> str:
    name = instance.get("IamInstanceProfile", {}).get("Arn", "").rpartition("/")[2]
    found = name and account.find("iam", "GetInstanceProfile", "NoSuchEntity", InstanceProfileName=name)
    return next((role["RoleName"] for role in found["InstanceProfile"]["Roles"]), "") if found else ""
