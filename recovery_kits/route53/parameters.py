"""Configuration parameters of the `route53` kit, and selection of the record's value for this node."""

import json
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Annotated, Literal

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.toml.typed import FOLDED
from recovery_kits.aws.roles import RoleArn
from recovery_kits.contract import CommandFailed, Tools
from recovery_kits.sdk.output import read_output

RecordType = Literal["A", "AAAA", "CNAME"]
IP_VERSIONS = {"A": 4, "AAAA": 6}  # The IP version of each address record type.
HOSTNAME = r"^([a-z0-9_][a-z0-9_-]{0,62}\.)+[a-z0-9-]{1,63}\Z"
HostedZoneId = Annotated[str, Meta(pattern=r"^Z[A-Z0-9]{1,31}\Z", examples=["Z0123456789ABCDEFGHIJ"])]
Hostname = Annotated[
    str,
    Meta(
        title="a fully qualified DNS name in lower case, without a trailing dot,",
        pattern=HOSTNAME,
        max_length=230,  # A DNS name has at most 253 characters, and the owner TXT record adds a label.
        examples=["groupware.example.com"],
    ),
]


@dataclass(frozen=True, kw_only=True)
class Route53Parameters:
    """Parameters of a resource with `kit = "route53"`."""

    hosted_zone_id: Annotated[
        HostedZoneId,
        Meta(
            description="The ID of the hosted zone of the record.",
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ]
    name: Annotated[
        Hostname,
        Meta(
            description="The DNS name that clients resolve.", extra={"safe": True, "same_on_all_nodes": True}
        ),
    ]
    record_type: Annotated[
        RecordType, Meta(description="The type of the DNS record.", extra={"same_on_all_nodes": True})
    ] = "A"
    value: Annotated[
        str | None,
        Meta(
            description="This node's IP address, or its DNS name for a CNAME record. Defaults to the address "
            "of `device` if that is set, and otherwise to the address of the highest-priority comm path.",
            examples=["10.0.3.4"],
            extra={"safe": True, "rule": FOLDED},
        ),
    ] = None
    device: Annotated[
        str | None,
        Meta(
            description="The network device whose first address becomes the record's value.",
            min_length=1,
            extra={"safe": True, "suggest": "device"},
        ),
    ] = None
    ttl_ms: Annotated[
        int,
        Meta(
            description="How long resolvers may cache the record, in whole seconds.", ge=1_000, le=86_400_000
        ),
    ] = 30_000
    adopt: Annotated[
        bool,
        Meta(description="Take over an existing record that no cluster owns. Otherwise, the restore fails."),
    ] = False
    in_sync_within_ms: Annotated[
        int,
        Meta(
            description="How long a restore waits for the change to reach all Route 53 servers. The rest of "
            "the restore can take up to two minutes, and the total must fit within `timeouts.restore`.",
            ge=0,
            le=180_000,
            extra={"alias": "sync_timeout"},
        ),
    ] = 60_000
    role_arn: Annotated[
        RoleArn | None,
        Meta(
            description="The IAM role to assume if the zone belongs to another account.", extra={"safe": True}
        ),
    ] = None

    def __post_init__(self) -> None:
        """Reject a fractional TTL, and a `value` that is missing, invalid or combined with `device`."""
        if self.ttl_ms % 1_000:
            raise BadParameter("ttl", "must be a whole number of seconds")
        if self.value is not None and self.device is not None:
            raise BadParameter("device", "set either `value` or `device`, not both")
        if self.record_type == "CNAME" and self.value is None:
            raise BadParameter("value", "missing; a CNAME record needs a target name for each node")
        if self.value is not None and normalize_value(self.record_type, self.value) is None:
            wanted = (
                f"an IPv{IP_VERSIONS[self.record_type]} address"
                if self.record_type in IP_VERSIONS
                else "a DNS name"
            )
            raise BadParameter(
                "value", f"{self.value!r} is not {wanted}, which the record type {self.record_type} requires"
            )

    @property
    def ttl_s(self) -> int:
        """Return the record's TTL in seconds, the unit that Route 53 uses."""
        return self.ttl_ms // 1_000


def normalize_value(record_type: RecordType, value: str) -> str | None:
    """Normalize a record value for comparison. Return None if the value is invalid for the record type."""
    if record_type == "CNAME":
        name = value.lower().rstrip(".")
        return name if name and not any(character.isspace() for character in name) else None
    try:
        address = ip_address(value)
    except ValueError:
        return None
    return str(address) if address.version == IP_VERSIONS[record_type] else None


class NoRecordValueError(Exception):
    """Raised if this node has no address that can be used as the value of the DNS record."""


async def local_value(parameters: Route53Parameters, tools: Tools) -> str:
    """Return the value that the DNS record must have while this node is active.

    This is `value` if set, otherwise the first suitable address of `device` or of the node's comm paths.
    Raises NoRecordValueError if there is no such address.
    """
    kind = parameters.record_type
    if parameters.value is not None:
        value = normalize_value(kind, parameters.value)
        assert value is not None, parameters.value
        return value
    if parameters.device is None:
        source = f"the comm paths of {tools.node} have"
        found = [ip_address(text) for text in tools.site.nodes.get(tools.node, ())]
    else:
        source = f"device {parameters.device} has"
        found = await _device_addresses(parameters.device, tools)
    for address in found:
        if address.version == IP_VERSIONS[kind]:
            return str(address)
    raise NoRecordValueError(f"{source} no IPv{IP_VERSIONS[kind]} address")


async def _device_addresses(device: str, tools: Tools) -> list[IPv4Address | IPv6Address]:
    """Return the global addresses of a network device, except secondary, temporary and deprecated ones.

    Raises NoRecordValueError if ip(8) fails.
    """
    try:
        links = json.loads(await read_output(tools.run, "ip", "-json", "address", "show", "dev", device))
    except CommandFailed as error:
        raise NoRecordValueError(f"cannot list the addresses of device {device}: {error}") from error
    excluded = ("secondary", "temporary", "deprecated")
    return [
        ip_address(entry["local"])
        for link in links
        for entry in link.get("addr_info", ())
        if entry.get("scope") == "global" and not any(entry.get(flag) for flag in excluded)
    ]
