"""Tracks the client connections of the addresses on this node, and tickles those of the previous owner.

The tracker only observes the resources' states. No action of a kit and no decision of the core waits for it.

Invariants:
- Only the owner of a hierarchy sends tickles, and only while the resource with the address is in service.
- A connection that exists on this node is not tickled. An NFS client reconnects from the same port.
- Connections are listed only after the host has accepted a new one or a resource has changed its state, and
  the listing takes at most `MAX_CPU_SHARE` of a core.
"""

import asyncio
import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from itertools import chain, islice
from typing import Any

from agent.core.enums import Phase
from agent.core.ids import Tag
from agent.core.model import Hierarchy
from agent.runtime.context import ServiceContext
from agent.services.connections.replication import MAX_CONNECTIONS, ConnectionList, ListReplicator
from agent.services.connections.tickle_rounds import TickleRounds
from agent.system.blocking import BlockingRunner
from agent.system.ticks import sleep_until_tick
from recovery_kits.contract import Kit
from recovery_kits.linux.connections import (
    AcceptCounter,
    Address,
    Connection,
    DynamicAddresses,
    ResetCounter,
    list_connections,
)
from recovery_kits.linux.sockets import listening_ports
from recovery_kits.linux.tickle import send_tickles

POLL_INTERVAL_S = 0.5  # A connection that is younger than this when its node fails may be in no list.
MAX_CPU_SHARE = 0.02
KERNEL_TIMEOUT_S = 5.0
# After a resource has left service, connections that escaped its reset are still reported for this long.
LINGER_S = 5.0
# Tickles are repeated, because a route can start to lead to this node long after the address was added. The
# two periods count from when the hierarchy has started, and the longer one outlasts the last reassertion.
FAST_INTERVAL_S, FAST_PERIOD_S = 0.9, 15.0  # Linux answers at most one tickle per connection in 0.5 s.
SLOW_INTERVAL_S, SLOW_PERIOD_S = 5.0, 60.0
MAX_START_S = 600.0  # A hierarchy that takes longer to start does not extend the periods any further.
_ANY_ADDRESS = bytes(4)  # Stands for the local address of a connection through NAT, which is per node.

_log = logging.getLogger(__name__)


@dataclass
class _Tickles:
    """The previous owner's connections to one resource, and the schedule for tickling them."""

    stranded: set[Connection]
    received_at: float
    starting_at: float  # The last time at which the hierarchy was seen to be starting.
    due_at: float = -math.inf
    rounds: TickleRounds = field(default_factory=TickleRounds)


@dataclass
class _Resource:
    """A resource with client addresses that is, or has just been, in service on this node."""

    kit: Kit[Any]
    hierarchy: Hierarchy
    left_at: float | None = None  # The time at which it left service.
    connections: frozenset[Connection] = field(default_factory=frozenset)
    tickles: _Tickles | None = None


class ConnectionTracker:
    """Replicates the connections of this node's resources, and sends tickles after a takeover.

    `state_changed` is set whenever the state of a resource on this node may have changed.
    """

    def __init__(
        self,
        context: ServiceContext,
        get_kits: Callable[[], Mapping[Tag, Kit[Any]]],
        state_changed: asyncio.Event,
    ) -> None:
        self._context, self._get_kits, self._state_changed = context, get_kits, state_changed
        self._replicator = ListReplicator[Connection](context)
        self._kernel = BlockingRunner("the kernel", timeout_s=KERNEL_TIMEOUT_S, max_pending=1)
        self._resources: dict[Tag, _Resource] = {}
        self._accept_counter = AcceptCounter()
        self._reset_counter = ResetCounter()
        self._accepted: int | None = None  # The kernel's count at the last listing; None forces a listing.
        self._may_list_at = -math.inf
        self._logged: set[str] = set()

    async def run(self) -> None:
        """Track and tickle connections until cancelled."""
        with closing(self._accept_counter), closing(self._reset_counter):
            async with asyncio.TaskGroup() as group:
                group.create_task(self._replicator.run())
                self._state_changed.set()
                while True:
                    self._update_resources()
                    if self._resources:
                        await self._poll()
                        await sleep_until_tick(POLL_INTERVAL_S)
                    else:
                        await self._state_changed.wait()

    def _update_resources(self) -> None:
        """Start to track the resources that have entered service, and note which ones have left it."""
        if not self._state_changed.is_set():
            return
        self._state_changed.clear()
        kits, in_service = self._get_kits(), self._context.cluster.resources_in_service()
        for tag, resource in self._resources.items():
            if resource.left_at is None and tag not in in_service:
                resource.left_at, resource.tickles = self._context.clock.monotonic(), None
        for tag, hierarchy in in_service.items():
            kit, tracked = kits.get(tag), self._resources.get(tag)
            if kit is None or not (isinstance(kit, DynamicAddresses) or kit.answers_on(kit.parameters)):
                continue
            if tracked is not None and tracked.left_at is None:
                tracked.kit, tracked.hierarchy = kit, hierarchy
            else:
                self._replicator.withdraw(tag)  # Another owner may have replaced the peers' lists meanwhile.
                self._resources[tag], self._accepted = _Resource(kit, hierarchy), None

    async def _poll(self) -> None:
        now = self._context.clock.monotonic()
        self._replicator.detect_restarts()
        for tag, resource in list(self._resources.items()):
            if resource.left_at is None:
                self._schedule_tickles(tag, resource, now)
            elif now - resource.left_at > LINGER_S:
                del self._resources[tag]
                self._replicator.withdraw(tag)
            else:
                self._accepted = None
        try:
            if now >= self._may_list_at and (accepted := self._accept_counter.read()) != self._accepted:
                self._accepted = accepted
                await self._refresh_lists()
        except OSError as error:
            self._accepted = None
            self._log_once(
                "Cannot list the clients' TCP connections, so they may not notice a move: %s", error
            )
        for tag, resource in list(self._resources.items()):
            if resource.tickles is not None:
                await self._tickle(tag, resource, resource.tickles, now)

    async def _refresh_lists(self) -> None:
        """List the connections of all tracked resources, and publish them to the standbys."""
        resources = dict(self._resources)
        kits = {tag: resource.kit for tag, resource in resources.items()}
        found, cpu_s = await self._kernel.run(partial(_list_by_resource, kits))
        self._may_list_at = self._context.clock.monotonic() + cpu_s / MAX_CPU_SHARE
        self._update_resources()  # A remove action may have reset the connections during the listing.
        for tag, live in found.items():
            resource = resources[tag]
            if self._resources[tag] is not resource:
                continue
            # The next owner also tickles the connections that were reset, because a reset can be lost, and
            # those that this node is still tickling.
            inherited: Collection[Connection] = () if resource.left_at is None else resource.connections
            if resource.tickles is not None:
                resource.tickles.stranded -= live
                inherited = resource.tickles.stranded
            resource.connections = frozenset(islice(chain(live, inherited), MAX_CONNECTIONS))
            if len(resource.connections) == MAX_CONNECTIONS:
                self._log_once(
                    "Only %d TCP connections are tracked; others may not notice a failover.", MAX_CONNECTIONS
                )
            self._replicator.publish(
                tag, ConnectionList(resource.connections, resource.hierarchy.nodes, resource.left_at is None)
            )

    def _schedule_tickles(self, tag: Tag, resource: _Resource, now: float) -> None:
        """Start to tickle the connections that peers have reported, and stop when the period has ended."""
        if received := self._replicator.take_received(tag):
            earlier = resource.tickles.stranded if resource.tickles else ()
            stranded = set(islice(chain(received, earlier), MAX_CONNECTIONS))
            resource.tickles, self._accepted = _Tickles(stranded, now, now), None
            _log.info("%s: sending tickle ACKs to the previous owner's connections: %d", tag, len(stranded))
        if (tickles := resource.tickles) is None:
            return
        if self._context.cluster.phase_on(self._context.me, resource.hierarchy.name) is Phase.STARTING:
            tickles.starting_at = min(now, tickles.received_at + MAX_START_S)
        if now - tickles.starting_at > SLOW_PERIOD_S and not tickles.rounds.was_sample:
            resource.tickles, self._accepted = None, None

    async def _tickle(self, tag: Tag, resource: _Resource, tickles: _Tickles, now: float) -> None:
        """Send a round of tickles if one is due, or if clients have answered a sample."""
        try:
            resets = self._reset_counter.read()
        except OSError:
            resets = None
        if now < tickles.due_at and not (tickles.rounds.was_sample and tickles.rounds.is_answered(resets)):
            return
        elapsed_s = now - tickles.starting_at
        tickles.due_at = now + (FAST_INTERVAL_S if elapsed_s < FAST_PERIOD_S else SLOW_INTERVAL_S)
        connections = tickles.rounds.select(tickles.stranded, resets, is_last=elapsed_s > SLOW_PERIOD_S)
        try:
            await self._kernel.run(partial(_tickle_all, resource.kit, connections))
        except OSError as error:
            self._log_once("%s: cannot send tickle ACKs, so clients may not notice the move: %s", tag, error)

    def _log_once(self, text: str, *values: object) -> None:
        """Log a warning the first time that it occurs, because its cause is usually permanent."""
        if text not in self._logged:
            self._logged.add(text)
            _log.warning(text, *values)


def _addresses_of(kit: Kit[Any]) -> list[Address]:
    """Return a kit's client addresses, except IPv6 link-local ones, which are ambiguous without a device."""
    addresses = (
        kit.current_addresses() if isinstance(kit, DynamicAddresses) else kit.answers_on(kit.parameters)
    )
    return [address for address in addresses if address.version == 4 or not address.is_link_local]


def _is_behind_nat(kit: Kit[Any]) -> bool:
    return isinstance(kit, DynamicAddresses) and kit.is_behind_nat


def _list_by_resource(kits: Mapping[Tag, Kit[Any]]) -> tuple[dict[Tag, set[Connection]], float]:
    """Return the connections of other hosts to each resource, and the CPU time that listing them took."""
    started_s = time.thread_time()
    addresses = {tag: _addresses_of(kit) for tag, kit in kits.items()}
    by_address = defaultdict[bytes, list[Connection]](list)
    for connection in list_connections(set(chain(*addresses.values())), MAX_CONNECTIONS):
        if connection.remote != connection.local:
            by_address[connection.local].append(connection)
    found = {}
    for tag, kit in kits.items():
        connections = chain(*(by_address[address.packed] for address in addresses[tag]))
        if _is_behind_nat(kit):
            # The node also uses this address for connections within the VPC, and for its own requests.
            ports = listening_ports()
            found[tag] = {
                connection._replace(local=_ANY_ADDRESS)
                for connection in connections
                if connection.local_port in ports and ip_address(connection.remote).is_global
            }
        else:
            found[tag] = set(connections)
    return found, time.thread_time() - started_s


def _tickle_all(kit: Kit[Any], stranded: Collection[Connection]) -> None:
    """Tickle each connection from its local address, if the resource currently has that address."""
    for address in _addresses_of(kit):
        local = _ANY_ADDRESS if _is_behind_nat(kit) else address.packed
        if connections := [connection for connection in stranded if connection.local == local]:
            send_tickles(address, connections)
