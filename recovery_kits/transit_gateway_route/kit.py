"""Recovery kit that points transit gateway routes at the VPC attachment of the active node.

Invariants:
- All route tables are updated in parallel, and success in one table does not mask a failure in another.
- If a change gets no response, its outcome is determined by reading the route back.
- A change is sent only while this node has authority over the hierarchy.
- EC2 has no compare-and-swap, so a delayed change from the previous owner can overwrite this node's route.
  `reassert`, which calls `restore`, therefore writes unconditionally and then reads back.
- `remove` makes no AWS call, because the next owner replaces the route and AWS may be unreachable.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, ClassVar

from agent.aws import AwsError, AwsFault
from agent.core.model import Thing
from recovery_kits.aws import errors
from recovery_kits.aws.account_kit import AccountKit
from recovery_kits.aws.consistency import ChangeTracker, combine_errors
from recovery_kits.aws.dry_run import denied_changes
from recovery_kits.contract import Check, Finding, KitError, NotShownYet, Permission, Tools
from recovery_kits.transit_gateway_route.parameters import TransitGatewayRouteParameters
from recovery_kits.transit_gateway_route.routes import Route, describe_mismatch, parse_route, search_arguments
from recovery_kits.transit_gateway_route.validation import findings


class TransitGatewayRouteKit(AccountKit[TransitGatewayRouteParameters]):
    """Recovery kit that manages the static route to one destination in transit gateway route tables."""

    kind = "transit-gateway-route"
    brings, looks_at = (), ()
    aws_services = ("ec2",)
    reasserts = True
    summary = "transit gateway routes that direct a destination to the active node's VPC"
    Parameters: ClassVar[type[Any]] = TransitGatewayRouteParameters
    default_check_interval_ms = 30_000

    def __init__(self, parameters: TransitGatewayRouteParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._settling = {table: ChangeTracker(self) for table in parameters.route_tables}

    @classmethod
    def touches(cls, parameters: TransitGatewayRouteParameters) -> tuple[Thing, ...]:
        """Return the routes that this resource manages, one per transit gateway route table."""
        tables = parameters.route_tables
        return tuple(Thing(f"route to {parameters.destination} in {table}") for table in tables)

    @classmethod
    def permissions(cls, parameters: TransitGatewayRouteParameters) -> Sequence[Permission]:
        """Return the IAM permissions to read and change the routes, and to look up this node's VPC.

        If `role_arn` is set, that role accesses the transit gateway, and the node's role needs to assume it
        instead.
        """
        arn = "arn:{partition}:ec2:{region}:{account}:transit-gateway-"
        tables = tuple(f"{arn}route-table/{table}" for table in parameters.route_tables)
        node_actions = ("ec2:DescribeInstances", "ec2:DescribeSubnets")
        if parameters.role_arn:
            return (
                Permission(why="SeeThisNode", actions=node_actions),
                Permission(why="AssumeRole", actions=("sts:AssumeRole",), resources=(parameters.role_arn,)),
            )
        attachments = dict.fromkeys(f"{arn}attachment/{attachment}" for attachment in parameters.attachments)
        gateway_actions = (
            "ec2:DescribeTransitGatewayRouteTables",
            "ec2:DescribeTransitGatewayVpcAttachments",
        )
        return (
            Permission(
                why="MoveTransitRoutes",
                actions=("ec2:CreateTransitGatewayRoute", "ec2:ReplaceTransitGatewayRoute"),
                resources=(*tables, *attachments),
            ),
            Permission(why="SeeTransitRoutes", actions=("ec2:SearchTransitGatewayRoutes",), resources=tables),
            Permission(why="SeeTransitGateway", actions=(*node_actions, *gateway_actions)),
        )

    async def restore(self) -> None:
        """Create or replace the route in every table, then verify that all of them point at this node's VPC.

        Raises KitError with the reason for each table that failed. Raises Unanswered if the outcome is
        unknown or this node has lost its authority over the hierarchy, and NotShownYet if AWS accepted the
        changes but does not show them yet.
        """
        tables = self.parameters.route_tables
        outcomes = await asyncio.gather(*map(self._update_route, tables), return_exceptions=True)
        failures: list[KitError] = []
        for table, outcome in zip(tables, outcomes, strict=True):
            if isinstance(outcome, KitError):
                failures.append(type(outcome)(self.tools.tag, "restore", f"{table}: {outcome.reason}"))
            elif outcome is not None:
                raise outcome
        if failures:
            raise combine_errors(self, "restore", failures)

    async def remove(self) -> None:
        """Do nothing, because the next owner replaces the routes."""

    async def quick_check(self) -> Check:
        """Check the route with one SearchTransitGatewayRoutes call per table.

        The result is UNKNOWN if EC2 does not respond or a route is still pending.
        """
        checks = await asyncio.gather(*(self._check(table) for table in self.parameters.route_tables))
        return errors.combine_checks(checks)

    async def validate(self) -> list[Finding]:
        """Check that the tables and attachments exist and match, and that they can reach this node.

        Dry-run the changes that `restore` would make.
        """
        try:
            return await findings(self.tools.aws, self.parameters) or await self._denied_changes()
        except AwsError as error:
            return [errors.to_finding(error, "`route_tables` or `attachments`")]

    async def _denied_changes(self) -> list[Finding]:
        tables = self.parameters.route_tables
        routes = dict(zip(tables, await asyncio.gather(*map(self._fetch_route, tables)), strict=True))
        changes = [("replace_transit_gateway_route", self._route_arguments(table)) for table in tables]
        missing = [table for table, route in routes.items() if route is None]
        changes += [("create_transit_gateway_route", self._route_arguments(table)) for table in missing]
        return await denied_changes(self.tools.aws, changes)

    async def _update_route(self, table: str) -> None:
        """Point one table's route at this node's VPC attachment and verify it, or raise KitError."""
        attachment, route = self.parameters.attachment_of[table], None

        async def find_mismatch() -> str | None:
            nonlocal route
            route = await self._fetch_route(table)
            mismatch = describe_mismatch(route, attachment)
            if mismatch and route == Route((attachment,), "blackhole"):
                # The route already has the correct attachment, so waiting cannot fix the blackhole.
                raise self.error("restore", mismatch)
            return mismatch

        try:
            await self._settling[table].apply_and_verify(
                "restore", lambda: self._upsert_route(table), find_mismatch
            )
        except NotShownYet:
            raise
        except KitError as error:
            # AWS rejected the change because it is still applying an earlier attempt.
            if route == Route((attachment,), "pending"):
                raise self.unanswered(
                    "restore", f"AWS is still applying an earlier change to the route; {error.reason}"
                ) from error
            raise

    async def _upsert_route(self, table: str) -> None:
        """Replace the route in one table, or create it if it does not exist. Raises AwsError on failure."""
        try:
            await self._change("replace_transit_gateway_route", table)
        except AwsError as error:
            # AWS does not document the error for a missing route, so try to create it after either kind.
            if error.kind not in (AwsFault.NOT_FOUND, AwsFault.REFUSED):
                raise
        else:
            return
        try:
            await self._change("create_transit_gateway_route", table)
        except AwsError as error:
            # The route exists if another node created it, or if an attempt whose response was lost did.
            if error.code != "RouteAlreadyExists":
                raise
            await self._change("replace_transit_gateway_route", table)

    async def _change(self, operation: str, table: str) -> None:
        await self.tools.aws.ec2(operation, authority=self.tools.authority, **self._route_arguments(table))

    def _route_arguments(self, table: str) -> dict[str, Any]:
        return {
            "role": self.parameters.role_arn,
            "TransitGatewayRouteTableId": table,
            "DestinationCidrBlock": str(self.parameters.destination),
            "TransitGatewayAttachmentId": self.parameters.attachment_of[table],
        }

    async def _check(self, table: str) -> Check:
        try:
            route = await self._fetch_route(table)
        except AwsError as error:
            return errors.to_check(error, table)
        mismatch = describe_mismatch(route, self.parameters.attachment_of[table])
        if mismatch is None:
            return Check.ok()
        if route is not None and route.state == "pending":
            return Check.unknown(f"{table} {mismatch}")
        return self._settling[table].check(f"{table} {mismatch}")

    async def _fetch_route(self, table: str) -> Route | None:
        """Fetch the table's static route to the destination, or None. Raises AwsError if the call fails."""
        query = search_arguments(table, self.parameters.destination)
        role = self.parameters.role_arn
        return parse_route(await self.tools.aws.ec2("search_transit_gateway_routes", role=role, **query))
