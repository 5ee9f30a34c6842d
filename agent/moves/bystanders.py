"""Asks the owner of a hierarchy which other processes its stop will terminate.

Invariants:
- The result only informs the operator. No move that the agents start, and no failover, waits for it.
- A search that fails or times out finds nothing.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any

from agent.comm.rpc import Method, PeerRpc, PeerUnavailableError, json_of
from agent.core.enums import PeerStanding, Phase
from agent.core.ids import HierarchyId, Tag
from agent.core.node import Node
from recovery_kits.contract import Kit, KitError
from recovery_kits.linux.obstacles import BYSTANDER_TIMEOUT_S, StopScope, TerminatesBystanders
from recovery_kits.sdk.bystanders import Bystander

MAX_BYSTANDERS = 500  # The limit keeps the response within one message.
MAX_CONCURRENT_SEARCHES = 2  # A plan asks about every hierarchy, and must leave room for other requests.

FIND_BYSTANDERS = Method(
    "stop-bystanders", json_of(HierarchyId), json_of(list[Bystander]), BYSTANDER_TIMEOUT_S + 1.0
)

_log = logging.getLogger(__name__)


class BystanderSearch:
    """Both roles of the search: the node that received the request, and the owner."""

    def __init__(self, node: Node, kits: Callable[[], Mapping[Tag, Kit[Any]]], rpc: PeerRpc) -> None:
        self._node = node
        self._kits = kits
        self._rpc = rpc
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_SEARCHES)
        rpc.register(FIND_BYSTANDERS, self._search)

    async def find(self, name: HierarchyId) -> list[Bystander]:
        """Return the processes on the owner that use the hierarchy's data, but are not part of it."""
        try:
            async with asyncio.timeout(FIND_BYSTANDERS.timeout_s), self._slots:
                return await self._ask_owner(name)
        except (PeerUnavailableError, TimeoutError) as error:
            _log.info(
                "Cannot ask the owner of %s for the other users of its data: %s",
                name,
                str(error) or "timed out",
            )
            return []

    async def _ask_owner(self, name: HierarchyId) -> list[Bystander]:
        context = self._node.context
        owner = context.authority.register(name).owner if name in context.machines else None
        if owner == context.state.me:
            return await self._search(name)
        if owner is None or context.peer_status(owner) is not PeerStanding.ALIVE:
            return []
        return await self._rpc.call(owner, FIND_BYSTANDERS, name)

    async def _search(self, name: HierarchyId) -> list[Bystander]:
        machine = self._node.context.machines.get(name)
        if machine is None or machine.phase is not Phase.RUNNING:
            return []
        kits = self._kits()
        members = [kits[tag] for tag in machine.state.resources if tag in kits]
        found = set[Bystander]()
        try:
            async with asyncio.timeout(BYSTANDER_TIMEOUT_S):
                for kit in {type(kit): kit for kit in members}.values():
                    if isinstance(kit, TerminatesBystanders):
                        found.update(await kit.find_bystanders(StopScope(members)))
        except (KitError, OSError, ValueError) as error:
            _log.info(
                "The search for other users of the data of %s is incomplete: %s",
                name,
                str(error) or "timed out",
            )
        return sorted(found)[:MAX_BYSTANDERS]
