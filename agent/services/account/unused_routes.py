"""Deletes the VPC routes of virtual IP addresses that have been deleted from the configuration.

Invariants:
- A route is deleted only if this node has recorded that the cluster both routed and held its address, its
  table has the tag of `kage aws setup`, and it points at an ENI of this instance.
- A route is kept while any resource uses its address, or a `kage unprotect` is unfinished on this host.
- The routes of an address that this host retains belong to the operator from then on.
"""

import asyncio
import logging
import time
from collections.abc import Iterator
from functools import partial
from ipaddress import ip_address, ip_network

import msgspec
import psutil

from agent.aws import AwsError, AwsSession
from agent.config.model import Config
from agent.core.effects import Kind, Severity
from agent.core.ids import NodeId
from agent.core.text.phrases import message
from agent.guided.hosts import removal
from agent.runtime.context import ServiceContext
from agent.storage.document_file import DocumentFile
from agent.storage.stores import StoreKind
from agent.system.blocking import DiskRunner
from recovery_kits.contract import ALWAYS
from recovery_kits.registry import kits
from recovery_kits.route import RouteParameters
from recovery_kits.route.tables import destination_parameter, parse_tables
from recovery_kits.route.validation import delete_command

FILE = "routed-addresses.json"  # Relative to the state directory.
POLL_INTERVAL_S, DISK_TIMEOUT_S = 5.0, 10.0
GRACE_PERIOD_S = 300.0  # The time in which an operator can take over an address, and between two attempts.

_log = logging.getLogger(__name__)


class RoutedAddress(msgspec.Struct, frozen=True, order=True):
    """A virtual IP address, and the tag of the tables in which the cluster creates its routes."""

    address: str
    tag_key: str
    tag_value: str


class UnusedRoutes:
    """Records the addresses that the cluster routes to this node, and cleans up after their deletion."""

    def __init__(self, context: ServiceContext, aws: AwsSession) -> None:
        self._context, self._aws = context, aws
        self._disk = DiskRunner(DISK_TIMEOUT_S)
        self._recorded = set[RoutedAddress]()
        self._file = DocumentFile(
            StoreKind.ROUTED_ADDRESSES,
            context.state_dir / FILE,
            list[RoutedAddress],
            merge=self._merge_stored,
            snapshot=lambda: sorted(self._recorded),
            timeout_s=DISK_TIMEOUT_S,
            emit=context.emit,
        )
        self._due_s = dict[RoutedAddress, float]()  # The monotonic time for each deleted address.
        self._digest = ""

    async def run(self) -> None:
        """Follow the configuration until cancelled."""
        await self.load()
        while True:
            try:
                await self.poll()
            except OSError as error:
                _log.warning("Cannot keep track of unused VPC routes: %s", error)
                await asyncio.sleep(GRACE_PERIOD_S)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def load(self) -> None:
        """Read the record of the agent's previous run. Without it, earlier addresses keep their routes."""
        await self._file.load()

    def _merge_stored(self, stored: list[RoutedAddress]) -> None:
        try:
            self._recorded |= {entry for entry in stored if str(ip_address(entry.address)) == entry.address}
        except ValueError as error:
            _log.warning("Cannot read %s, so unused VPC routes may remain: %s", self._file.path, error)
        self._digest = ""  # The next poll finds the addresses that are no longer configured.

    async def poll(self) -> None:
        """Update the record, and delete the routes that are due. Raise OSError if the disk fails."""
        config = self._context.config
        if config.digest != self._digest:
            self._digest, configured = config.digest, set(_routed_addresses(config, self._context.me))
            self._recorded |= configured
            self._due_s = {
                entry: self._due_s.get(entry, time.monotonic() + GRACE_PERIOD_S)
                for entry in self._recorded - configured
            }
        for entry in [entry for entry, due_s in self._due_s.items() if due_s <= time.monotonic()]:
            self._due_s[entry] = time.monotonic() + GRACE_PERIOD_S
            if await self._clean_up(entry):
                self._recorded.remove(entry)
                del self._due_s[entry]
        await self._file.save()

    async def _clean_up(self, entry: RoutedAddress) -> bool:
        """Delete the unused routes of an address, and return whether its record is no longer needed."""
        handovers = self._context.state_dir / removal.DIRECTORY
        leaving = await self._disk.run(lambda: {path.stem for path in handovers.glob("*.json")})
        # The handover of a configured hierarchy is that of an abandoned attempt, which keeps no address.
        leaving -= {spec.name for spec in self._context.config.cluster.hierarchies}
        if leaving or self._may_be_configured(entry):
            return False
        if await self._disk.run(partial(_is_retained, entry.address)):
            return True
        try:
            for table in await self._find_tables(entry):
                if self._may_be_configured(entry):
                    return False
                await self._delete(table, entry.address)
        except AwsError as error:
            _log.warning("Cannot delete the unused VPC routes to %s: %s", entry.address, error)
            return not error.unanswered
        return True

    def _may_be_configured(self, entry: RoutedAddress) -> bool:
        """Return whether a resource uses the address, or this node may have missed a configuration change."""
        address, classes = ip_address(entry.address), kits()
        return not self._context.cluster.has_majority(self._context.clock.boottime_ms()) or any(
            address in classes[setup.kit].answers_on(parameters)
            or ip_network(address) in classes[setup.kit].leads(parameters)
            for setup in self._context.config.resources.values()
            for parameters in setup.parameters.values()
        )

    async def _find_tables(self, entry: RoutedAddress) -> list[str]:
        own = (await self._aws.refresh_identity()).interfaces.values()
        filters = [{"Name": f"tag:{entry.tag_key}", "Values": [entry.tag_value]}]
        response = await self._aws.ec2("describe_route_tables", Filters=filters)
        tables = parse_tables(response, ip_network(entry.address))
        return [table.id for table in tables.values() if table.target in own]

    async def _delete(self, table: str, address: str) -> None:
        """Delete one route and report the result. Raise AwsError if the result is unknown."""
        destination = ip_network(address)
        severity, text = Severity.INFO, message("route-deleted", address=address, table=table)
        try:
            await self._aws.ec2(
                "delete_route", authority=ALWAYS, RouteTableId=table, **destination_parameter(destination)
            )
        except AwsError as error:
            if error.unanswered:
                raise
            severity, remedy = Severity.WARNING, delete_command(table, destination)
            text = message("route-left", address=address, table=table, why=error.code, remedy=remedy)
        self._context.emit(Kind.ROUTE_UNUSED, severity, text)


def _routed_addresses(config: Config, me: NodeId) -> Iterator[RoutedAddress]:
    local = [
        (setup.kit, setup.parameters[me]) for setup in config.resources.values() if me in setup.parameters
    ]
    held = {str(ip_network(ip)): ip for kit, parameters in local for ip in kits()[kit].answers_on(parameters)}
    for _, route in local:
        if isinstance(route, RouteParameters) and route.setup_tag and str(route.destination) in held:
            yield RoutedAddress(str(held[str(route.destination)]), *route.setup_tag)


def _is_retained(address: str) -> bool:
    """Return whether this host has the address, or a unit that adds it. Blocks."""
    local = (entry.address for entries in psutil.net_if_addrs().values() for entry in entries)
    return address in local or bool(removal.find_address_units([address]))
