"""Configuration parameters of the `transit-gateway-route` kit."""

from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network
from typing import Annotated

from msgspec import Meta

from agent.config.errors import BadParameter
from recovery_kits.aws.roles import RoleArn

TableId = Annotated[str, Meta(pattern=r"^tgw-rtb-[0-9a-f]{8,17}\Z", examples=["tgw-rtb-0123456789abcdef0"])]
AttachmentId = Annotated[
    str, Meta(pattern=r"^tgw-attach-[0-9a-f]{8,17}\Z", examples=["tgw-attach-0123456789abcdef0"])
]


@dataclass(frozen=True, kw_only=True)
class TransitGatewayRouteParameters:
    """Parameters of a resource with `kit = "transit-gateway-route"`."""

    destination: Annotated[
        IPv4Network | IPv6Network,
        Meta(
            description="The address or network that clients connect to through the transit gateway.",
            examples=["10.1.0.10/32"],
            extra={"same_on_all_nodes": True},
        ),
    ]
    route_tables: Annotated[
        tuple[TableId, ...],
        Meta(
            description="All transit gateway route tables that need a route to the destination.",
            min_length=1,
            extra={"safe": True, "same_on_all_nodes": True},
        ),
    ]
    attachments: Annotated[
        tuple[AttachmentId, ...],
        Meta(
            description="The transit gateway attachment of this node's VPC. List one for all tables, or one "
            "per table in the same order if the tables belong to different transit gateways.",
            min_length=1,
            extra={"safe": True},
        ),
    ]
    role_arn: Annotated[
        RoleArn | None,
        Meta(
            description="The IAM role to assume if the transit gateway belongs to another account.",
            extra={"safe": True},
        ),
    ] = None

    def __post_init__(self) -> None:
        """Reject duplicate route tables, and require either a single attachment or one per table."""
        for table in self.route_tables:
            if self.route_tables.count(table) > 1:
                raise BadParameter("route_tables", f"{table} is listed twice; remove the duplicate")
        if len(self.attachments) not in (1, len(self.route_tables)):
            raise BadParameter(
                "attachments",
                f"list one attachment for all route_tables, or one per table ({len(self.route_tables)})",
            )

    @property
    def attachment_of(self) -> Mapping[str, str]:
        """Map each route table to the attachment that its route must use while this node is active."""
        attachments = self.attachments
        if len(attachments) == 1:
            attachments *= len(self.route_tables)
        return dict(zip(self.route_tables, attachments, strict=True))
