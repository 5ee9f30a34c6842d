"""Warns if the units of a local hierarchy listen for clients, but not at its virtual IP address.

While the host's listeners stay the same, a poll only reads them from the kernel, and runs no program.

Invariants:
- The warning restarts and moves nothing. It lowers the health state unless clients have another entry point.
- An inspection that fails, or that meets a unit which is still starting, neither raises nor ends the warning.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from agent.core.effects import Kind, Severity
from agent.core.ids import HierarchyId
from agent.core.text.phrases import Phrase, message
from agent.readiness.service_records import ServiceRecords
from agent.runtime.context import ServiceContext
from agent.system.address_coverage import ENTRY_POINT_KITS, Listener
from recovery_kits import registry
from recovery_kits.contract import Run
from recovery_kits.linux.listeners import list_listeners
from recovery_kits.systemd.listening import inspect_coverage, serves_without_unit
from recovery_kits.systemd.unit import QUERY_ERRORS

POLL_INTERVAL_S = 10.0
INSPECTION_TIMEOUT_S = 30.0
CONFIRMATIONS = 2  # A unit may bind a new address by itself, or be reopening its sockets.
RECHECK_S = 60.0  # A NAT rule can end the warning although no listener changes.

_log = logging.getLogger(__name__)


class _Target(NamedTuple):
    """A virtual IP address of a hierarchy that is in service on this node."""

    hierarchy: HierarchyId
    address: str
    units: tuple[str, ...]
    has_other_entry: bool  # Clients may use an entry point that leads to the node's own address.

    @property
    def subject(self) -> str:
        """Return the subject of the address's condition."""
        return f"{self.hierarchy}/{self.address}"


class _Result(NamedTuple):
    """The last conclusive inspection of a target."""

    listeners: Mapping[str, Listener]  # Those of the whole host, by inode.
    time_s: float
    misses: int  # The consecutive inspections that have found the address missed.
    why: Phrase | None


class MissedAddressMonitor:
    """Keeps a condition for each virtual IP address on this node that no socket covers."""

    def __init__(self, context: ServiceContext, run: Run, service: ServiceRecords) -> None:
        self._context = context
        self._run = run
        self._service = service
        # Whether the last inspection has found a miss. Unlike a result, this includes a unit's startup.
        self._is_missed = dict[_Target, bool]()
        self._results = dict[_Target, _Result]()

    async def run(self) -> None:
        """Poll the listeners until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            await self.poll()

    async def poll(self) -> None:
        """Inspect the addresses whose result may be obsolete, and update their conditions."""
        targets = dict(self._list_targets())
        self._context.conditions.retain(Kind.ADDRESS_MISSED, {target.subject for target in targets})
        self._results = {target: result for target, result in self._results.items() if targets.get(target)}
        self._is_missed = {target: found for target, found in self._is_missed.items() if targets.get(target)}
        if not any(targets.values()):
            return
        try:
            listeners = await asyncio.to_thread(list_listeners)
        except OSError as error:
            _log.debug("Cannot list the listening sockets: %s", error)
            return
        for target in (target for target, is_steady in targets.items() if is_steady):
            if self._is_due(target, listeners):
                await self._inspect(target, listeners)
            if target in self._results:
                self._report(target, self._results[target])
        self._record_listening(targets)

    def _record_listening(self, targets: Iterable[_Target]) -> None:
        """Report whether each hierarchy whose clients need a virtual IP address listens at any of them."""
        misses = defaultdict[HierarchyId, set[bool | None]](set)
        for target in targets:
            if not target.has_other_entry:
                misses[target.hierarchy].add(self._is_missed.get(target))
        for name, found in misses.items():
            if self._context.cluster.owner_of(name) == self._context.me and (
                False in found or found == {True}
            ):
                self._service.record_listening(name, is_listening=False in found)

    def _list_targets(self) -> Iterator[tuple[_Target, bool]]:
        """Yield each address of a local hierarchy, and whether all of that hierarchy is in service."""
        context = self._context
        config = context.config
        in_service = context.cluster.resources_in_service()
        for spec in {spec.name: spec for spec in in_service.values()}.values():
            if not any(resource.is_address for resource in spec.resources):
                continue
            units = list[str]()
            addresses = list[str]()
            has_other_server = False
            for resource in spec.resources:
                parameters = config.resources[resource.tag].parameters[context.me]
                addresses += map(str, registry.kits()[resource.kit].answers_on(parameters))
                if unit := getattr(parameters, "unit", None):
                    units.append(unit)
                else:
                    has_other_server |= serves_without_unit(resource.kit)
            is_steady = all(resource.tag in in_service for resource in spec.resources)
            has_other_entry = any(resource.kit in ENTRY_POINT_KITS for resource in spec.resources)
            for address in addresses if units and not has_other_server else ():
                yield _Target(spec.name, address, tuple(units), has_other_entry), is_steady

    def _is_due(self, target: _Target, listeners: Mapping[str, Listener]) -> bool:
        last = self._results.get(target)
        if last is None or last.listeners != listeners or 0 < last.misses < CONFIRMATIONS:
            return True
        return bool(last.misses) and self._context.clock.monotonic() - last.time_s >= RECHECK_S

    async def _inspect(self, target: _Target, listeners: Mapping[str, Listener]) -> None:
        last = self._results.pop(target, None)
        try:
            async with asyncio.timeout(INSPECTION_TIMEOUT_S):
                coverage = await inspect_coverage(self._run, target.units, target.address)
        except QUERY_ERRORS as error:
            _log.debug("Cannot inspect the sockets of %s: %s", target.hierarchy, error)
            return
        why = coverage.describe_warning(self._context.me)
        is_undecided = coverage.is_starting and not coverage.is_covered
        if why or not is_undecided:
            self._is_missed[target] = bool(why)
        if is_undecided:
            return
        earlier = last.misses if last else 0
        misses = earlier + 1 if why else 0
        self._results[target] = _Result(listeners, self._context.clock.monotonic(), misses, why)

    def _report(self, target: _Target, result: _Result) -> None:
        context = self._context
        name = target.hierarchy
        if result.why is None:
            text = message("address-missed-ended", name=name, address=target.address)
            context.conditions.clear(Kind.ADDRESS_MISSED, target.subject, text)
        elif result.misses >= CONFIRMATIONS and context.cluster.owner_of(name) == context.me:
            is_advisory = target.has_other_entry
            context.conditions.set(
                Kind.ADDRESS_MISSED,
                target.subject,
                result.why,
                hierarchy=name,
                severity=Severity.WARNING if is_advisory else None,
                is_advisory=is_advisory,
            )
