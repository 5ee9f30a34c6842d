"""Finds the subnets that have had the route, and now use a route table without it.

DescribeRouteTables lists only explicit associations. A subnet without one uses the main table, or has been
deleted. DescribeSubnets tells which, but the kit's own policy does not include it.

Invariants:
- A subnet that has never had the route, or that no longer exists, is not reported.
- The search changes nothing in the account.
"""

import time
from collections.abc import Collection, Mapping, Sequence

from agent.aws import AwsError
from agent.aws.errors import UNAUTHORIZED_CODES
from recovery_kits.contract import Aws
from recovery_kits.route.cache import ClientSubnet
from recovery_kits.route.parameters import RouteParameters
from recovery_kits.route.tables import RouteTable

DENIED_INTERVAL_S = 3_600.0  # CloudTrail logs each denial.
# This tag excludes a table on purpose, unless the resource selects its tables by a tag of its own.
EXCLUDING_KEY = "kagemusha-route"


class SubnetSearch:
    """Compares the subnets' route tables with the previous round."""

    def __init__(self, parameters: RouteParameters) -> None:
        self._parameters = parameters
        self._listing_due_s = 0.0

    async def follow(
        self,
        aws: Aws,
        known: Sequence[ClientSubnet],
        *,
        tables: Collection[RouteTable],
        managed: Collection[str],
    ) -> tuple[ClientSubnet, ...]:
        """Return the new state of the client subnets. Raise AwsError if a call fails.

        `tables` are those of the VPC, and `managed` has the IDs of those whose route the cluster moves.
        """
        before = {subnet.id: subnet for subnet in known}
        used = {subnet: table for table in tables for subnet in table.subnets}
        main = next((table for table in tables if table.is_main), None)
        unassociated = before.keys() - used.keys()
        if main is not None and (unassociated or main.id in managed):
            existing = await self._list_subnets(aws, main.vpc, unassociated)
            used = dict.fromkeys(existing, main) | used
        targets = {table.target for table in tables if table.id in managed} - {None}
        found = list[ClientSubnet]()
        for subnet, table in sorted(used.items()):
            if table.id in managed and table.target is not None:
                found.append(ClientSubnet(subnet, table.id))
            elif (earlier := before.get(subnet)) is None or self._is_excluded(earlier, table, managed):
                continue
            elif table.id in managed:  # The owner creates the route, and reports a failure to do so.
                found.append(ClientSubnet(subnet, earlier.table, earlier.unrouted_in and table.id))
            else:  # A copy of the route works until the next move.
                found.append(ClientSubnet(subnet, earlier.table, "" if table.target in targets else table.id))
        return tuple(found)

    def _is_excluded(self, subnet: ClientSubnet, table: RouteTable, managed: Collection[str]) -> bool:
        """Return whether the operator has tagged a table as excluded, or deleted it from `route_tables`."""
        if table.id in managed:
            return False
        key = self._parameters.tag[0] if self._parameters.tag else EXCLUDING_KEY
        return key in table.tags or (bool(self._parameters.route_tables) and table.id == subnet.table)

    async def _list_subnets(self, aws: Aws, vpc: str, wanted: Collection[str]) -> set[str]:
        """Return the VPC's subnets. Without that permission, return those of `wanted` that contain an ENI."""
        if time.monotonic() >= self._listing_due_s:
            try:
                response = await aws.ec2(
                    "describe_subnets", role=self._parameters.role_arn, Filters=_filters("vpc-id", [vpc])
                )
                return {subnet["SubnetId"] for subnet in response["Subnets"]}
            except AwsError as error:
                if error.code not in UNAUTHORIZED_CODES:
                    raise
                self._listing_due_s = time.monotonic() + DENIED_INTERVAL_S
        if not wanted:
            return set()
        response = await aws.ec2("describe_network_interfaces", Filters=_filters("subnet-id", wanted))
        return {interface["SubnetId"] for interface in response["NetworkInterfaces"]}


def _filters(name: str, values: Collection[str]) -> list[Mapping[str, object]]:
    return [{"Name": name, "Values": sorted(values)}]
