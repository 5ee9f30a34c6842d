"""Configuration parameters of the `route` kit."""

from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from agent.config.toml.typed import VPC_PATTERN
from recovery_kits.aws.eni_lookup import DeviceParameter, InterfaceParameter
from recovery_kits.aws.roles import RoleArn
from recovery_kits.route.tables import PrefixListId, TableId

BY_VIP = "vip"
# The characters that EC2 filters and IAM conditions treat literally. A tag value may also contain "=".
_TAG_TEXT = r"\w .:/@+-"
VpcId = Annotated[str, Meta(pattern=VPC_PATTERN, examples=["vpc-0123456789abcdef0"])]


@dataclass(frozen=True, kw_only=True)
class RouteParameters:
    """Parameters of a resource with `kit = "route"`."""

    destination: Annotated[
        IPv4Network | IPv6Network | PrefixListId,
        Meta(
            title="an IP network or a managed prefix list",
            description="The address or network that clients connect to. It must be outside the VPC's CIDR "
            "range.",
            examples=["10.1.0.10/32", "fd00::10/128", "pl-0123456789abcdef0"],
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ]
    route_tables: Annotated[
        tuple[TableId, ...],
        Meta(
            description="The route tables of all subnets that must reach the destination.",
            extra={"safe": True},
        ),
    ] = ()
    route_tables_by: Annotated[
        str | None,
        Meta(
            pattern=rf"^(vip|tag:[{_TAG_TEXT}]+=[={_TAG_TEXT}]*)\Z",
            examples=["vip", "tag:cluster=garoon"],
            description="Find the tables in the VPC, including tables added later, instead of listing them "
            "in `route_tables`. `vip` finds tables that already have a route to the destination, and "
            "`tag:KEY=VALUE` finds tables by tag.",
            extra={"safe": True},
        ),
    ] = None
    vpc: Annotated[
        VpcId | None,
        Meta(
            description="The VPC that `route_tables_by` searches. Defaults to the VPC of the ENI.",
            extra={"safe": True},
        ),
    ] = None
    role_arn: Annotated[
        RoleArn | None,
        Meta(
            description="The IAM role to assume for route tables that belong to another account.",
            extra={"safe": True},
        ),
    ] = None
    device: DeviceParameter = "eth0"
    interface: InterfaceParameter = None
    repair_source_dest_check: Annotated[
        bool,
        Meta(
            description="Disable the ENI's source/dest check on every restore, and when a quick check "
            "finds it enabled. While it is enabled, AWS drops packets for the destination."
        ),
    ] = False

    def __post_init__(self) -> None:
        """Require exactly one way to select the tables, and reject duplicate tables and an unused `vpc`."""
        for table in self.route_tables:
            if self.route_tables.count(table) > 1:
                raise BadParameter("route_tables", f"{table} is listed twice; remove the duplicate")
        if self.route_tables and self.route_tables_by:
            raise BadParameter("route_tables_by", "set route_tables or route_tables_by, not both")
        if not self.route_tables and not self.route_tables_by:
            raise BadParameter(
                "route_tables", 'list the route tables, or set route_tables_by = "vip" instead'
            )
        if self.vpc and not self.route_tables_by:
            raise BadParameter(
                "vpc", "this parameter applies only together with route_tables_by; remove the parameter"
            )

    @property
    def tag(self) -> tuple[str, str] | None:
        """Return the key and value of the AWS tag that selects the tables, or None if no tag is used."""
        if not self.route_tables_by or self.route_tables_by == BY_VIP:
            return None
        key, _, value = self.route_tables_by.removeprefix("tag:").partition("=")
        return key, value

    @property
    def setup_tag(self) -> tuple[str, str] | None:
        """Return `tag` if it is that of `kage aws setup`, in whose tables the cluster creates the routes."""
        return self.tag if self.tag and self.tag[0].startswith("kagemusha-") and not self.role_arn else None
