"""Recovery kit that points the VPC routes for a virtual IP address at the active node's ENI.

Invariants:
- All route tables are updated in parallel, and success in one table does not mask a failure in another.
- The tables cached from the last search are updated immediately, before the search is repeated.
- A route is created only in a table that is listed in the configuration or that a search has just returned.
- If a change gets no response, its outcome is determined by reading the route back.
- A change is sent only while this node has authority over the hierarchy.
- EC2 has no compare-and-swap, so a delayed change from the previous owner can overwrite this node's route.
  `reassert` therefore writes unconditionally and then reads back, because a read beforehand could be stale.
- A deleted table is missing for every node, so it does not cause a failover. The other tables are still
  updated.
- A table that has lost its tag is still updated. If IAM denies that, a planned move is refused, but a
  failover proceeds for the clients of the other tables.
- `remove` makes no AWS call, because the next owner replaces the route and AWS may be unreachable.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network
from itertools import filterfalse
from typing import Any, ClassVar

from agent.aws import AwsError, AwsFault
from agent.core.model import Thing
from recovery_kits.aws import consistency, errors
from recovery_kits.aws.account_kit import AccountError, AccountKit
from recovery_kits.aws.consistency import ChangeTracker, combine_errors, not_shown_error
from recovery_kits.aws.dry_run import Change, denied_changes
from recovery_kits.aws.eni_lookup import own_interface
from recovery_kits.aws.retry import with_retries
from recovery_kits.contract import (
    Aws,
    Check,
    Finding,
    KitError,
    Permission,
    Tools,
    WorksInPart,
)
from recovery_kits.route.cache import ClientSubnet
from recovery_kits.route.parameters import RouteParameters
from recovery_kits.route.permissions import permissions
from recovery_kits.route.search import Tables
from recovery_kits.route.subnets import SubnetSearch
from recovery_kits.route.tables import TABLE_MISSING, PrefixListId, RouteTable, destination_parameter
from recovery_kits.route.validation import (
    foreign_route_finding,
    interface_findings,
    missing_table_finding,
    no_tables_finding,
    prefix_list_findings,
    untagged_finding,
)


class RouteKit(AccountKit[RouteParameters]):
    """Recovery kit that routes one destination to the active node in a set of VPC route tables."""

    kind = "route"
    brings, looks_at = (), ("network devices",)
    aws_services = ("ec2",)
    reasserts = True
    summary = "VPC routes that direct a virtual IP address to the active node"
    Parameters: ClassVar[type[Any]] = RouteParameters
    default_check_interval_ms = 30_000  # This limits the quick checks to two Describe calls per minute.

    @classmethod
    def touches(cls, parameters: RouteParameters) -> tuple[Thing, ...]:
        """Return the routes that this resource manages, one per configured table.

        With `route_tables_by`, a single placeholder stands for all tables that the search finds.
        """
        tables = parameters.route_tables or (f"the tables found by {parameters.route_tables_by}",)
        return tuple(Thing(f"route to {parameters.destination} in {table}") for table in tables)

    @classmethod
    def leads(cls, parameters: RouteParameters) -> tuple[IPv4Network | IPv6Network, ...]:
        """Return the network whose traffic this resource directs to the active node.

        The result is empty for a prefix list, because its entries are known only to AWS.
        """
        destination = parameters.destination
        return () if isinstance(destination, PrefixListId) else (destination,)

    def __init__(self, parameters: RouteParameters, tools: Tools) -> None:
        super().__init__(parameters, tools)
        self._tables = Tables(parameters, tools)
        self._subnets = SubnetSearch(parameters)
        self._target = ""  # The target of the routes at the last search for subnets.
        self._settling = ChangeTracker(self)
        self._verified = set[str]()  # The tables that the last check or read-back has found.
        self._drops_packets = False  # Whether the source/dest check was enabled when it was last read.

    async def touches_here(self) -> tuple[Thing, ...]:
        """Return the managed routes, resolving `route_tables_by` to table IDs through EC2."""
        if self.parameters.route_tables:
            return self.touches(self.parameters)
        try:
            found = await self._tables.fetch(await self._find_interface())
        except AwsError as error:
            raise self.error("validate", str(error)) from error
        return tuple(Thing(f"route to {self.parameters.destination} in {table}") for table in found)

    @classmethod
    def permissions(cls, parameters: RouteParameters) -> tuple[Permission, ...]:
        """Return the IAM permissions that the node's role needs for the route tables and the ENI."""
        return permissions(parameters)

    async def restore(self) -> None:
        """Point the route in every table at this node's ENI, and disable the source/dest check if configured.

        Raises KitError with the reason for each step that failed. Raises Unanswered if the outcome is unknown
        or this node has lost its authority over the hierarchy, NotShownYet if EC2 accepted all changes but
        still reports the old state, and WorksInPart if only some of the tables exist.
        """
        interface = await self._require_interface("restore")
        steps = [self._update_routes("restore", interface)]
        if self.parameters.repair_source_dest_check:
            steps.append(self._disable_source_dest_check(interface))
        failures: list[KitError] = []
        for outcome in await asyncio.gather(*steps, return_exceptions=True):
            if isinstance(outcome, KitError):
                failures.append(outcome)
            elif outcome is not None:
                raise outcome
        if failures:
            raise combine_errors(self, "restore", failures)

    async def _write_again(self) -> None:
        """Write the routes again, and repair the source/dest check if a quick check found it enabled."""
        if self._drops_packets:
            await self.restore()
        else:
            await self._update_routes("reassert", await self._require_interface("reassert"))

    async def remove(self) -> None:
        """Do nothing, because the next owner replaces the routes."""

    async def quick_check(self) -> Check:
        """Check with one DescribeRouteTables call that the route in every table points at this node's ENI.

        With `repair_source_dest_check`, also read that attribute. The result is UNKNOWN if EC2 does not
        respond or denies the request.
        """
        try:
            interface = await self._find_interface()
            tables = await self._tables.fetch_and_cache(interface)
            if not tables:
                return Check.failed(await self._no_tables_message(interface), everywhere=True)
            mismatches = _find_mismatches(tables, interface)
            earlier, self._verified = self._verified, set(tables)
            if self.parameters.repair_source_dest_check and not mismatches:
                return self._settling.check(await self._read_source_dest_check(interface))
        except AwsError as error:
            return errors.to_check(error)
        if not mismatches:
            return Check.ok()
        reasons = "; ".join(f"{table} {reason}" for table, reason in mismatches.items())
        if earlier and earlier.isdisjoint(mismatches):  # No client has lost a route that it had.
            return Check.not_shown(f"a newly found route table is about to get the route: {reasons}")
        return self._settling.check(
            reasons, everywhere=all(reason == TABLE_MISSING for reason in mismatches.values())
        )

    def details(self) -> Mapping[str, Any]:
        """Report the target of the route in each table, as this node last read it from EC2."""
        return self._tables.details()

    async def validate(self) -> list[Finding]:
        """Check that the tables and the ENI exist in one VPC, and that the ENI accepts routed packets.

        If the destination is a prefix list, also check that the list exists. Dry-run the changes that
        `restore` would make.
        """
        return await self._inspect(self.tools.aws, self._tables, is_audit=False)

    async def audit(self, aws: Aws) -> list[Finding]:
        """Validate the resource, treating every missing tag as a problem, and cache the tables."""
        return await self._inspect(aws, self._tables.with_session(aws), is_audit=True)

    async def find_subnets(self, aws: Aws) -> tuple[ClientSubnet, ...]:
        """Return the state of the subnets that have had the route. Raises AwsError if a call fails."""
        search, interface = self._tables.with_session(aws), await self._find_interface()
        managed = await search.fetch(interface)
        self._target = next((table.target for table in managed.values() if table.target), "")
        tables = await search.fetch_all(interface)
        return await self._subnets.follow(aws, await self.load_subnets(), tables=tables, managed=managed)

    async def load_subnets(self) -> tuple[ClientSubnet, ...]:
        """Return the stored result of `find_subnets`, which may be that of the agent's previous run."""
        return (await self._tables.cache.load()).subnets

    async def store_subnets(self, subnets: tuple[ClientSubnet, ...]) -> None:
        """Store a result of `find_subnets`."""
        await self._tables.cache.store_subnets(subnets)

    def describe_target(self) -> str:
        """Return the target of the routes as `find_subnets` last read it, or a placeholder."""
        return self._target or "eni-…"

    async def _inspect(self, aws: Aws, search: Tables, *, is_audit: bool) -> list[Finding]:
        parameters = self.parameters
        try:
            interface = await self._find_interface()
            tables = (await (search.fetch_and_cache if is_audit else search.fetch)(interface)).values()
            findings = [missing_table_finding(table.id) for table in tables if not table.exists]
            if search.lost:
                finding = untagged_finding(parameters, search.lost, is_routed=False)
                findings.append(replace(finding, note=bool(tables) and not is_audit, access=not tables))
            elif not tables:
                findings.append(no_tables_finding(parameters, await search.vpc(interface)))
            if untagged := [table for table in tables if search.lacks_tag(table)]:
                to_move = [table for table in untagged if table.target != interface]
                denials = await denied_changes(aws, self._route_changes(to_move, interface))
                blocks = any(not denial.note for denial in denials)
                finding = untagged_finding(parameters, [table.id for table in untagged], is_routed=True)
                code = "denied" if blocks else ""
                findings.append(replace(finding, note=not (blocks or is_audit), access=blocks, code=code))
            # The owner repairs a foreign route, so it matters only before this node takes the address.
            addresses = self.tools.site.cluster_addresses
            live = [
                table for table in tables if table.target not in {None, interface} and not table.blackhole
            ]
            if parameters.setup_tag and addresses and live and not is_audit:
                nodes = await search.find_nodes(interface, addresses)
                foreign = [table for table in live if nodes.isdisjoint({table.target, table.instance})]
                findings += [foreign_route_finding(table, parameters.destination) for table in foreign]
            vpcs = {table.vpc for table in tables if table.exists}
            findings += await interface_findings(aws, parameters, interface, vpcs)
            findings += await prefix_list_findings(aws, parameters)
            changes = list(self._route_changes(filterfalse(search.lacks_tag, tables), interface))
            if parameters.repair_source_dest_check:
                attribute = {"NetworkInterfaceId": interface, "SourceDestCheck": {"Value": False}}
                changes.append(("modify_network_interface_attribute", attribute))
            return findings + await denied_changes(aws, changes)
        except AwsError as error:
            return [errors.to_finding(error, "`route_tables`, `vpc` or `interface`")]

    def _route_changes(self, tables: Iterable[RouteTable], interface: str) -> Iterator[Change]:
        """Yield the changes that `restore` would send for `tables` in their present state."""
        for table in (table for table in tables if table.exists):
            route = {"role": self.parameters.role_arn, **self._route_arguments(table.id, interface)}
            yield "replace_route", route
            if table.target is None:
                yield "create_route", route

    def _route_arguments(self, table: str, interface: str) -> dict[str, str]:
        destination = destination_parameter(self.parameters.destination)
        return {"RouteTableId": table, "NetworkInterfaceId": interface, **destination}

    async def _find_interface(self) -> str:
        """Return the ID of the ENI that the routes must point at. Raises AwsError if the lookup fails."""
        return await own_interface(self.tools, self.parameters.interface, self.parameters.device)

    async def _require_interface(self, action: str) -> str:
        """Return the ID of the ENI that the routes must point at, or raise KitError for `action`."""
        try:
            return await self._find_interface()
        except AwsError as error:
            raise errors.to_kit_error(self, action, error) from error

    async def _disable_source_dest_check(self, interface: str) -> None:
        """Disable the ENI's source/dest check, so that it accepts packets for the virtual IP address."""
        await ChangeTracker(self).apply_and_verify(
            "restore",
            lambda: self.tools.aws.ec2(
                "modify_network_interface_attribute",
                authority=self.tools.authority,
                NetworkInterfaceId=interface,
                SourceDestCheck={"Value": False},
            ),
            lambda: self._read_source_dest_check(interface),
        )

    async def _read_source_dest_check(self, interface: str) -> str | None:
        """Return None if the ENI accepts routed packets, and otherwise describe the problem."""
        response = await self.tools.aws.ec2("describe_network_interfaces", NetworkInterfaceIds=[interface])
        self._drops_packets = response["NetworkInterfaces"][0].get("SourceDestCheck", True)
        return f"the source/dest check of {interface} is enabled" if self._drops_packets else None

    async def _update_routes(self, action: str, interface: str) -> None:
        """Create or replace the route in every table, then verify that all of them point at `interface`."""
        known, named = await self._tables.known_ids(), self._tables.is_explicit
        results = await self._change_all(action, known, interface, create=named)
        was_read = True
        try:
            mismatches = await self._read_back(action, interface, results)
        except AwsError as error:
            if not results:
                raise errors.to_kit_error(self, action, error) from error
            was_read, mismatches = (
                False,
                dict.fromkeys(results, f"cannot read the route back from AWS to verify it: {error}"),
            )
        if None in results.values():
            self._settling.record_change(is_shown=not mismatches)
        if mismatches:
            # A cached table may no longer be in use, so its rejection counts only if a fresh search found it.
            raise self._failure(action, mismatches, results, refusals_count=was_read or named)

    def _failure(
        self,
        action: str,
        mismatches: Mapping[str, str],
        results: Mapping[str, AwsError | None],
        *,
        refusals_count: bool,
    ) -> KitError:
        """Choose the error to raise for the tables whose route does not point at this node.

        `mismatches` maps each such table to its problem, and `results` maps each updated table to the error
        of the update, or None. If `refusals_count` is false, a rejected update gives an unknown outcome
        instead of a failure.
        """
        reasons = "; ".join(
            f"{table}: {results.get(table) or reason}" for table, reason in mismatches.items()
        )
        gone = [table for table, reason in mismatches.items() if reason == TABLE_MISSING]
        failures = {
            table: error
            for table, error in results.items()
            if error and table in mismatches and table not in gone
        }
        refusals = {
            table: error for table, error in failures.items() if refusals_count and not error.unanswered
        }
        if untagged := refusals.keys() & self._tables.untagged:
            finding = untagged_finding(self.parameters, untagged, is_routed=True)
            reasons = f"{finding.problem} ({finding.remedy}); {reasons}"
        if not all(map(errors.is_account_fault, refusals.values())):
            return self.error(action, reasons)
        if refusals.keys() - untagged or (refusals and refusals.keys() == results.keys()):
            return AccountError(self.tools.tag, action, reasons)
        if failures.keys() - untagged:
            return self.unanswered(action, reasons)
        if len(gone) == len(results):
            return self.error(action, reasons, everywhere=True)
        return (
            WorksInPart(self.tools.tag, action, reasons)
            if gone or untagged
            else not_shown_error(self, action, reasons)
        )

    async def _read_back(
        self, action: str, interface: str, results: dict[str, AwsError | None]
    ) -> dict[str, str]:
        """Read the routes back, and return the problem of each table that does not use `interface`.

        If the search finds a new table, update that table too and add the outcome to `results`. Raises
        AwsError if the tables cannot be read, and KitError if the search finds none.
        """
        mismatches: dict[str, str] = {}
        for wait_s in consistency.VERIFY_DELAYS_S:
            await asyncio.sleep(wait_s)
            tables = await with_retries(lambda: self._tables.fetch_and_cache(interface))
            if not tables:
                raise AccountError(self.tools.tag, action, await self._no_tables_message(interface))
            mismatches = _find_mismatches(tables, interface)
            self._verified = set(tables)
            outcomes = [results.get(table) for table in mismatches]
            # Stop if every remaining update has definitely failed, because waiting cannot fix those.
            if all(error and not error.maybe_applied for error in outcomes):
                break
            new_tables = [table for table in mismatches if table not in results]
            results |= await self._change_all(action, new_tables, interface, create=True)
        return mismatches

    async def _change_all(
        self, action: str, tables: Iterable[str], interface: str, *, create: bool
    ) -> dict[str, AwsError | None]:
        """Point the route at `interface` in all `tables` in parallel, and return each table's error or None.

        If `create` is false, tables without an existing route are skipped and omitted from the result. Raises
        Unanswered if this node has lost its authority over the hierarchy.
        """
        routes = [self._route_arguments(table, interface) for table in tables]
        outcomes = await asyncio.gather(*(self._upsert_route(route, create=create) for route in routes))
        results: dict[str, AwsError | None] = {}
        for route, error in zip(routes, outcomes, strict=True):
            if error and error.kind is AwsFault.NO_AUTHORITY:
                raise self.unanswered(action, str(error)) from error
            if create or not (error and _no_such_route(error)):
                results[route["RouteTableId"]] = error
        return results

    async def _upsert_route(self, route: Mapping[str, str], *, create: bool) -> AwsError | None:
        """Replace one table's route, or create a missing route if `create` is true. Return any error."""
        error = await self._change("replace_route", route)
        if create and error and _no_such_route(error):
            error = await self._change("create_route", route)
            # Another node created the route in the meantime, or an attempt whose response was lost did.
            if error and error.code == "RouteAlreadyExists":
                error = await self._change("replace_route", route)
        return error

    async def _change(self, operation: str, route: Mapping[str, str]) -> AwsError | None:
        """Send one route change with retries. Return any error, so that other tables can proceed."""
        role, authority = self.parameters.role_arn, self.tools.authority
        try:
            await with_retries(lambda: self.tools.aws.ec2(operation, authority=authority, role=role, **route))
        except AwsError as error:
            return error
        return None

    async def _no_tables_message(self, interface: str) -> str:
        finding = no_tables_finding(self.parameters, await self._tables.vpc(interface))
        return f"{finding.problem}: {finding.remedy}"


def _find_mismatches(tables: Mapping[str, RouteTable], interface: str) -> dict[str, str]:
    """Map each table whose route does not point at `interface` to a description of the problem."""
    reasons = {table_id: table.describe_mismatch(interface) for table_id, table in tables.items()}
    return {table_id: reason for table_id, reason in reasons.items() if reason}


def _no_such_route(error: AwsError) -> bool:
    """Return whether a ReplaceRoute error means that the table has no route to the destination.

    EC2 can report this with the generic code InvalidParameterValue, so the message text is checked as well.
    """
    return error.code == "InvalidRoute.NotFound" or "no route defined" in error.text.lower()
