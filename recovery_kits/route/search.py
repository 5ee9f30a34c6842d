"""Discovery of the route tables of a `route` resource: listed by ID, or found by tag or by existing route.

Invariants:
- A single DescribeRouteTables call returns both the set of tables and the targets of their routes.
- A search is limited to one VPC, because other VPCs may use the same virtual IP address.
- A table that was found by its route stays in the result if the route is deleted, so that the deletion is
  detected.
- A table that has lost its tag stays in the result while it routes the destination to a node. After that it
  counts as `lost`, until it is unused or has the tag's key again.
- An empty search result does not overwrite the cached result.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from copy import copy
from typing import Any

from recovery_kits.contract import Aws, Tools
from recovery_kits.route.cache import SearchCache
from recovery_kits.route.parameters import RouteParameters
from recovery_kits.route.tables import PrefixListId, RouteTable, parse_tables

Filters = Sequence[dict[str, Any]]


class Tables:
    """The route tables of one resource, either listed in the configuration or found by a search."""

    def __init__(self, parameters: RouteParameters, tools: Tools) -> None:
        self._parameters, self._ec2 = parameters, tools.aws.ec2
        query = " ".join(
            str(part) for part in (parameters.route_tables_by, parameters.destination, parameters.role_arn)
        )
        # Maps the ENI to its VPC until the search cache has that information.
        self._vpcs: dict[str, str] = {}
        self.cache = SearchCache(tools.site.state_dir / "route" / f"{tools.tag}.json", query, tools.log)
        self._last_read: tuple[float, tuple[RouteTable, ...]] | None = None  # With its monotonic time.
        self._node_addresses = sorted({address for node in tools.site.nodes.values() for address in node})
        self._is_node: dict[str | None, bool] = {}  # By the target of a route.
        self.lost: tuple[str, ...] = ()  # As of the last `fetch`.

    def with_session(self, aws: Aws) -> Tables:
        """Return a search that shares this one's cache, but makes its calls with `aws`."""
        search = copy(self)
        search._ec2 = aws.ec2  # noqa: SLF001 (an instance of this class)
        return search

    def lacks_tag(self, table: RouteTable) -> bool:
        """Return whether the tables are selected by a tag that `table` does not have."""
        tag = self._parameters.tag
        return tag is not None and table.tags.get(tag[0]) != tag[1]

    async def find_foreign(self, tables: Collection[RouteTable], interface: str) -> list[RouteTable]:
        """Return the `tables` whose route has a target other than a node. Raises AwsError if a call fails."""
        routed = [table for table in tables if table.target not in {None, interface}]
        if any(table.target not in self._is_node for table in routed):
            nodes = await self.find_nodes(interface, self._node_addresses)
            self._is_node = {table.target: bool(nodes & {table.target, table.instance}) for table in routed}
        return [table for table in routed if not self._is_node[table.target]]

    async def find_nodes(self, interface: str, node_addresses: Sequence[str]) -> set[str]:
        """Return the IDs of the ENIs that have `node_addresses`, and of their instances."""
        found, in_vpc = set[str](), _filter("vpc-id", await self.vpc(interface))
        for name, is_ipv6 in (("addresses.private-ip-address", False), ("ipv6-addresses.ipv6-address", True)):
            if addresses := [address for address in node_addresses if (":" in address) == is_ipv6]:
                filters = [in_vpc, _filter(name, *addresses)]
                response = await self._ec2("describe_network_interfaces", Filters=filters)
                for eni in response["NetworkInterfaces"]:
                    found |= {eni["NetworkInterfaceId"], eni.get("Attachment", {}).get("InstanceId", "")}
        return found - {""}

    @property
    def is_explicit(self) -> bool:
        """Return whether the configuration lists the tables by ID, so that no search is needed."""
        return bool(self._parameters.route_tables)

    async def known_ids(self) -> tuple[str, ...]:
        """Return the configured table IDs, or those cached from the last search, without calling AWS."""
        return self._parameters.route_tables or (await self.cache.load()).tables

    async def fetch(self, interface: str) -> dict[str, RouteTable]:
        """Fetch the resource's route tables from EC2, keyed by ID. Raises AwsError if a call fails.

        A configured table that does not exist is included with `exists=False`. A search returns only existing
        tables.
        """
        tables = await self._read(interface)
        self._last_read = time.monotonic(), tuple(tables.values())
        return tables

    @property
    def untagged(self) -> set[str]:
        """Return the tables that the last `fetch` returned only because they route to a node."""
        return (
            {table.id for table in self._last_read[1] if self.lacks_tag(table)} if self._last_read else set()
        )

    def details(self) -> dict[str, Any]:
        """Return the routes that `fetch` last read and their age, or nothing if it has read none."""
        if self._last_read is None:
            return {}
        read_at, tables = self._last_read
        routes = [
            {"table": table.id, "target": table.target, "blackhole": table.blackhole, "exists": table.exists}
            for table in tables
        ]
        return {"routes": routes, "age_s": time.monotonic() - read_at}

    async def _read(self, interface: str) -> dict[str, RouteTable]:
        if self.is_explicit:
            ids = self._parameters.route_tables
            # With a filter, EC2 omits missing tables. With RouteTableIds, the entire call would fail.
            existing = await self._describe([_filter("route-table-id", *ids)])
            return {
                table_id: existing.get(table_id) or RouteTable(table_id, exists=False) for table_id in ids
            }
        tables = await self._describe([_filter("vpc-id", await self.vpc(interface))])
        if tag := self._parameters.tag:
            return await self._select_by_tag(tables, tag[0], interface)
        known = set(await self.known_ids())
        return {id_: table for id_, table in tables.items() if table.target is not None or id_ in known}

    async def _select_by_tag(
        self, tables: Mapping[str, RouteTable], key: str, interface: str
    ) -> dict[str, RouteTable]:
        cached = await self.cache.load()
        known = {*cached.tables, *cached.lost}
        untagged = [table for table in tables.values() if self.lacks_tag(table)]
        omitted = [table for table in untagged if table.target is None]
        destination = self._parameters.destination
        if isinstance(destination, PrefixListId) or destination.num_addresses > 1:
            # Another resource may route the same network to a node, as with one default route for each zone.
            others = {table.id for table in untagged if key in table.tags or table.id not in cached.tables}
            untagged = [table for table in untagged if table.id not in others]
            omitted += [tables[id_] for id_ in others if tables[id_].target is not None]
        # The ENI of a terminated node no longer exists, so only the cache identifies its routes.
        doubtful = [table for table in untagged if not (table.blackhole and table.id in cached.tables)]
        omitted += await self.find_foreign(doubtful, interface)
        self.lost = tuple(
            sorted(
                table.id for table in omitted if table.id in known and table.is_used and key not in table.tags
            )
        )
        omitted_ids = {table.id for table in omitted}
        return {id_: table for id_, table in tables.items() if id_ not in omitted_ids}

    async def fetch_and_cache(self, interface: str) -> dict[str, RouteTable]:
        """Fetch the resource's route tables from EC2, and cache the IDs if a search found any."""
        tables = await self.fetch(interface)
        if tables and not self.is_explicit:
            await self.cache.store(
                interface, await self.vpc(interface), tuple(sorted(tables)), lost=self.lost
            )
        return tables

    async def fetch_all(self, interface: str) -> list[RouteTable]:
        """Fetch every route table of the VPC, with the call of a search. Raises AwsError if a call fails."""
        return list((await self._describe([_filter("vpc-id", await self.vpc(interface))])).values())

    async def vpc(self, interface: str) -> str:
        """Return the ID of the VPC to search: the `vpc` parameter, or the VPC of the ENI `interface`.

        An ENI never changes its VPC, so EC2 is queried only once per ENI.
        """
        if self._parameters.vpc:
            return self._parameters.vpc
        cached = await self.cache.load()
        if cached.interface == interface:
            return cached.vpc
        if interface not in self._vpcs:
            response = await self._ec2("describe_network_interfaces", NetworkInterfaceIds=[interface])
            self._vpcs = {interface: response["NetworkInterfaces"][0]["VpcId"]}
        return self._vpcs[interface]

    async def _describe(self, filters: Filters) -> dict[str, RouteTable]:
        response = await self._ec2("describe_route_tables", role=self._parameters.role_arn, Filters=filters)
        return parse_tables(response, self._parameters.destination)


def _filter(name: str, *values: str) -> dict[str, Any]:
    return {"Name": name, "Values": list(values)}
