"""Builders for the reference cluster's configuration and for a healthy AWS account in the form that `kage
doctor` collects.
"""

from collections.abc import Iterable
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from agent.config.load import parse
from agent.config.model import Config
from agent.doctor.cloud import Cloud, Instance, PathInterface, SecurityGroup, SecurityGroupRule, VpcRouteTable
from agent.doctor.contract import DoctorOutcome, DoctorVerdict
from recovery_kits.registry import kits
from tests.support.small_cluster import cluster_tables

ROUTE = """\
kit = "route"
destination = "10.1.0.10/32"
route_tables = ["rtb-0000000000000000a", "rtb-0000000000000000c"]
"""
MIRROR = 'kit = "mirror"\ndisk = "/dev/nvme1n1"\n'
TEXT = """
[hierarchy.app]
nodes = ["db-01", "db-02"]

[hierarchy.app.resource.it]
{resource}
{tables}
"""
ALLOW_ALL = SecurityGroupRule(
    protocol="-1",
    from_port=None,
    to_port=None,
    networks=(ip_network("0.0.0.0/0"),),
    groups=(),
    prefix_lists=(),
)


def config(resource: str = ROUTE, settings: str = 'quorum = "none"', tables: str = "") -> Config:
    """Return a configuration of the reference cluster with one resource."""
    text = cluster_tables(settings=settings) + TEXT.format(resource=resource, tables=tables)
    return parse(text, Path("cluster.toml"), kits())


def rule(
    protocol: str, first: int | None, last: int | None, *networks: str, **more: Any
) -> SecurityGroupRule:
    """Return a security group rule."""
    ranges = tuple(map(ip_network, networks))
    return SecurityGroupRule(
        protocol=protocol,
        from_port=first,
        to_port=last,
        networks=ranges,
        **{"groups": (), "prefix_lists": ()} | more,
    )


def group(
    id_: str,
    incoming: Iterable[SecurityGroupRule] = (ALLOW_ALL,),
    outgoing: Iterable[SecurityGroupRule] = (ALLOW_ALL,),
) -> dict[str, SecurityGroup]:
    """Return a mapping with one security group, keyed by its ID."""
    return {id_: SecurityGroup(id=id_, incoming=tuple(incoming), outgoing=tuple(outgoing))}


def interface(number: int, address: str) -> PathInterface:
    """Return the primary ENI (eth0) of the node with this number."""
    return PathInterface(
        id=f"eni-{number}",
        addresses=frozenset({address}),
        vpc="vpc-1",
        groups=(f"sg-{number}",),
        checks_source=False,
        instance=f"i-{number}",
        index=0,
    )


def instance(number: int, zone: str) -> Instance:
    """Return the running EC2 instance of the node with this number."""
    return Instance(
        id=f"i-{number}",
        state="running",
        zone=zone,
        has_profile=True,
        metadata_endpoint="enabled",
        hop_limit=1,
    )


def table(letter: str, *subnets: str, **more: Any) -> VpcRouteTable:
    """Return a route table that is associated with the given client subnets."""
    defaults: dict[str, Any] = {"main": False, "tags": {}, "destinations": frozenset()}
    return VpcRouteTable(id=f"rtb-0000000000000000{letter}", vpc="vpc-1", subnets=subnets, **defaults | more)


GOOD = Cloud(
    local_instance_id="i-1",
    devices={"eth0": "eni-1"},
    interfaces={"10.0.3.4": interface(1, "10.0.3.4"), "10.0.6.4": interface(2, "10.0.6.4")},
    instances={"i-1": instance(1, "ap-northeast-1a"), "i-2": instance(2, "ap-northeast-1c")},
    groups=group("sg-1") | group("sg-2"),
    vpcs={"vpc-1": (ip_network("10.0.0.0/16"),)},
    tables={each.id: each for each in (table("a", "subnet-a"), table("c", "subnet-c"))},
    subnets={f"subnet-{name}": "vpc-1" for name in ("a", "c", "1", "2")},
)


def with_interface(node: int, **changes: Any) -> Cloud:
    """Return the healthy account with `changes` applied to the ENI of one node."""
    assert isinstance(GOOD.interfaces, dict)
    interfaces = {
        address: replace(eni, **changes) if eni.id == f"eni-{node}" else eni
        for address, eni in GOOD.interfaces.items()
    }
    return replace(GOOD, interfaces=interfaces)


def with_instance(node: int, **changes: Any) -> Cloud:
    """Return the healthy account with `changes` applied to the EC2 instance of one node."""
    assert isinstance(GOOD.instances, dict)
    name = f"i-{node}"
    return replace(GOOD, instances=GOOD.instances | {name: replace(GOOD.instances[name], **changes)})


def problems(verdicts: Iterable[DoctorVerdict]) -> list[DoctorVerdict]:
    """Return the verdicts whose outcome is not OK."""
    return [verdict for verdict in verdicts if verdict.outcome is not DoctorOutcome.OK]
