"""Looks up the entry points that a command's options name."""

from dataclasses import dataclass

from agent.provision.entry_points.dns_name import find_dns_name
from agent.provision.entry_points.elastic_ip import find_elastic_ip
from agent.provision.entry_points.model import Call, EntryPoint, Nodes
from agent.provision.entry_points.target_group import find_target_group

_FINDERS = {"--elastic-ip": find_elastic_ip, "--dns-name": find_dns_name, "--target-group": find_target_group}


@dataclass(frozen=True, kw_only=True)
class EntryPointOptions:
    """The entry points for clients outside the VPC. The options of a command inherit these fields."""

    elastic_ip: str | None = None  # An address or an allocation ID.
    dns_name: str | None = None  # NAME or NAME:ZONE_ID.
    target_group: str | None = None  # A name or an ARN.


def requested(options: EntryPointOptions) -> dict[str, str]:
    """Return the argument of each given option that names an entry point."""
    values = {
        "--elastic-ip": options.elastic_ip,
        "--dns-name": options.dns_name,
        "--target-group": options.target_group,
    }
    return {option: value for option, value in values.items() if value}


def required_apis(options: EntryPointOptions, arbiter_kind: str | None) -> list[str]:
    """Return the AWS APIs that a takeover needs, by the names of their VPC endpoints."""
    apis = [
        "ec2",
        arbiter_kind,
        options.dns_name and "route53",
        options.target_group and "elasticloadbalancing",
    ]
    return [api for api in apis if api]


def find_entry_points(call: Call, nodes: Nodes, options: EntryPointOptions) -> list[EntryPoint]:
    """Return the requested entry points. Raise StepError if one is missing or serves another host."""
    return [_FINDERS[option](call, nodes, value) for option, value in requested(options).items()]
