"""Replication of each resource's list of client connections from the owner to the standbys, over peer RPC.

The owner sends a standby the whole list once, and after that only the changes. It starts again after a failed
call, and when the standby's agent has restarted. The lists are kept only in memory.

Invariants:
- A standby stores a limited number of connections for each configured resource.
- An update is small enough not to delay a vote, and nothing is sent while the lists do not change.
- A peer that is down causes no error and delays no other peer.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any

import msgspec

from agent.comm.rpc import Codec, Method, PeerUnavailableError, json_of
from agent.core.ids import NodeId, Tag
from agent.decoding import decode_msgpack
from agent.runtime.context import ServiceContext
from recovery_kits.linux.connections import Connection

MAX_CONNECTIONS = 10_000
MAX_UPDATE_CONNECTIONS = 256  # This many IPv6 connections take 11 kB.
MIN_RETRY_S, MAX_RETRY_S = 0.25, 30.0  # The delay doubles with each consecutive failure.


class Update(msgspec.Struct, frozen=True):
    """A change to the list of one resource. With `replace`, the receiver first empties its list."""

    tag: Tag
    added: list[Connection]
    removed: list[Connection]
    replace: bool

    def __post_init__(self) -> None:
        if any((len(added.local), len(added.remote)) not in {(4, 4), (16, 16)} for added in self.added):
            raise ValueError("the addresses of a connection must both be IPv4 or both be IPv6")


# The response is false if the receiver has no such resource, for example during a configuration change.
CONNECTIONS = Method(
    "connections",
    Codec(msgspec.msgpack.encode, lambda body: decode_msgpack(body, type=Update)),
    json_of(bool),
    timeout_s=1.5,
)


@dataclass(frozen=True)
class ConnectionList[Entry]:
    """The connections of one resource on this node, and the nodes that could take the resource over.

    An entry is a connection that ends on the owner, or one that the owner forwards.
    """

    connections: frozenset[Entry]
    standbys: Collection[NodeId]
    # False once the resource has left service. The list then never replaces that of the next owner.
    is_current: bool


class _Standby[Entry]:
    """The replication state of one peer."""

    def __init__(self) -> None:
        self.incarnation = 0
        self.has: dict[Tag, frozenset[Entry]] = {}  # The lists that the peer has acknowledged.
        self.is_outdated, self.has_restarted = asyncio.Event(), asyncio.Event()


class ListReplicator[Entry]:
    """Sends this node's connection lists to its peers, and stores the lists that it receives from them."""

    def __init__(
        self,
        context: ServiceContext,
        *,
        method: Method[Any, bool] = CONNECTIONS,
        update: Callable[[Tag, list[Any], list[Any], bool], object] = Update,
        limit: int = MAX_CONNECTIONS,
    ) -> None:
        """Register `method`, whose request type `update` has the same fields as `Update`."""
        self._context, self._method, self._update, self._limit = context, method, update, limit
        self._published: dict[Tag, ConnectionList[Entry]] = {}
        self._received: dict[Tag, dict[Entry, None]] = {}  # Each list is ordered, oldest first.
        self._standbys = {peer: _Standby[Entry]() for peer in context.peers}
        context.rpc.register(method, self._handle_update)

    def publish(self, tag: Tag, connections: ConnectionList[Entry]) -> None:
        """Replicate the latest list of a resource in the background."""
        if self._published.get(tag) != connections:
            self._published[tag] = connections
            for standby in self._standbys.values():
                standby.is_outdated.set()

    def withdraw(self, tag: Tag) -> None:
        """Stop replicating the list of a resource. The peers keep what they have received."""
        self._published.pop(tag, None)
        for standby in self._standbys.values():
            standby.has = {other: known for other, known in standby.has.items() if other != tag}

    def take_received(self, tag: Tag) -> Collection[Entry]:
        """Return the connections that peers have reported for a resource, and forget them."""
        return self._received.pop(tag, ())

    def peek_received(self, tag: Tag) -> Collection[Entry] | None:
        """Return the connections that peers have reported for a resource, or None if no list has arrived."""
        return tuple(self._received[tag]) if tag in self._received else None

    def lagging_standbys(self, tag: Tag) -> list[NodeId]:
        """Return the reachable standbys that have not acknowledged the latest list of a resource."""
        if (latest := self._published.get(tag)) is None:
            return []
        return [
            peer
            for peer, standby in self._standbys.items()
            if peer in latest.standbys
            and not self._context.rpc.unavailable_reason(peer)
            and standby.has.get(tag) is not latest.connections
        ]

    def detect_restarts(self) -> None:
        """Send the whole lists again to each peer whose agent has restarted since the previous call."""
        for peer, standby in self._standbys.items():
            if (incarnation := self._context.cluster.incarnation_of(peer)) != standby.incarnation:
                standby.incarnation, standby.has = incarnation, {}
                standby.is_outdated.set()
                standby.has_restarted.set()

    async def run(self) -> None:
        """Keep the peers' lists up to date until cancelled."""
        async with asyncio.TaskGroup() as group:
            for peer, standby in self._standbys.items():
                group.create_task(self._replicate_to(peer, standby))

    async def _replicate_to(self, peer: NodeId, standby: _Standby[Entry]) -> None:
        retry_s = MIN_RETRY_S
        while True:
            standby.is_outdated.clear()
            standby.has_restarted.clear()
            if all([await self._send_changes(peer, standby, tag) for tag in list(self._published)]):
                retry_s = MIN_RETRY_S
                await standby.is_outdated.wait()
            elif self._context.rpc.unavailable_reason(peer):  # Nothing was sent, so a retry costs nothing.
                await asyncio.sleep(MIN_RETRY_S)
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(retry_s):
                        await standby.has_restarted.wait()
                retry_s = MIN_RETRY_S if standby.has_restarted.is_set() else min(2 * retry_s, MAX_RETRY_S)

    async def _send_changes(self, peer: NodeId, standby: _Standby[Entry], tag: Tag) -> bool:
        """Bring a peer's list of one resource up to date, and return whether that succeeded."""
        # `standby.has` may be replaced during a call. The outdated result then goes to the discarded mapping.
        acknowledged, latest = standby.has, self._published.get(tag)
        if latest is None or peer not in latest.standbys or acknowledged.get(tag) is latest.connections:
            return True
        if self._context.rpc.unavailable_reason(peer):
            return False
        known = acknowledged.pop(tag, None)
        replace = known is None and latest.is_current
        added = iter(latest.connections.difference(known or ()))
        removed = iter((known or frozenset()) - latest.connections)
        while True:
            to_remove = list(islice(removed, MAX_UPDATE_CONNECTIONS))
            to_add = list(islice(added, MAX_UPDATE_CONNECTIONS - len(to_remove)))
            if not (to_add or to_remove or replace):
                acknowledged[tag] = latest.connections
                return True
            try:
                if not await self._context.rpc.call(
                    peer, self._method, self._update(tag, to_add, to_remove, replace)
                ):
                    return False
            except PeerUnavailableError:
                return False
            replace = False

    async def _handle_update(self, update: Any) -> bool:
        resources = self._context.config.resources
        self._received = {tag: stored for tag, stored in self._received.items() if tag in resources}
        if update.tag not in resources:
            return False
        stored = self._received.setdefault(update.tag, {})
        if update.replace:
            stored.clear()
        for connection in update.removed:
            stored.pop(connection, None)
        stored.update(dict.fromkeys(update.added))
        for oldest in list(islice(stored, max(0, len(stored) - self._limit))):
            del stored[oldest]
        return True
