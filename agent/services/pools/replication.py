"""Replicates the desired state of pools to the disk of every voting node, and selects the planner node.

The planner, which alone changes the state, is the first reachable node in configuration order, and it must
have quorum. Safety does not depend on there being only one planner. If two nodes plan briefly, the state with
the higher version wins, and a surplus instance does no harm.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Mapping

import msgspec

from agent.comm.rpc import DECODE_ERRORS, PeerUnavailableError
from agent.core.enums import PeerStanding
from agent.core.ids import HierarchyId, NodeId
from agent.core.phrases import say
from agent.pools.state import PoolState
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result
from agent.services.pools.messages import AGREE, Agreed, DesiredState
from agent.system.atomic_file import replace_file
from agent.system.blocking import Disk

FILE = "pools.json"  # Relative to the state directory.
DISK_S = 2.0
FOLLOWS_FOR_S = 6.0  # How long a peer's statement of which node is the planner remains valid.

_log = logging.getLogger(__name__)


class StateReplicator:
    """Holds this node's copy of the pools' desired state, persists it, and synchronizes it with the peers."""

    def __init__(self, context: ServiceContext) -> None:
        self.book = DesiredState()
        self._context, self._disk, self._path = context, Disk(DISK_S), context.state_dir / FILE
        self._unsaved = False  # Whether the last attempt to write the state to disk failed.
        # The time and content of each peer's last response.
        self._told: dict[NodeId, tuple[float, Agreed]] = {}
        context.rpc.register(AGREE, self._hear)

    async def load(self) -> None:
        """Load the desired state from disk. If the file is unreadable, the peers supply it later."""
        try:
            stored = msgspec.json.decode(await self._disk.do(self._path.read_bytes), type=DesiredState)
            if stored.is_newer(self.book):  # After a restart of the coordinator task, memory may be newer.
                self.book = stored
        except FileNotFoundError:
            pass
        except (OSError, *DECODE_ERRORS) as error:
            _log.warning(
                "Cannot read %s, so the pool state will be copied from another node: %s", self._path, error
            )

    def planner(self) -> NodeId | None:
        """Return the node that this node regards as the pool planner.

        This is the first reachable node in configuration order. If that is this node, return None without
        quorum, and defer to an earlier node that a peer recently named as the planner.
        """
        cluster, me = self._context.cluster, self._context.me
        nodes = self._context.config.cluster.nodes
        reachable = [node for node in nodes if cluster.peer_status(node) in (None, PeerStanding.ALIVE)]
        if reachable[0] != me:
            return reachable[0]
        if not cluster.has_majority(self._context.clock.boottime_ms()):
            return None
        now = self._context.clock.monotonic()
        peer_planners = [
            response.follows for since, response in self._told.values() if now - since < FOLLOWS_FOR_S
        ]
        earlier = [node for node in nodes[: nodes.index(me)] if node in peer_planners]
        return earlier[0] if earlier else me

    def has_same_pools(self) -> bool:
        """Return whether all live peers are configured with the same pools, on the same nodes, as this node.

        A difference means that one configuration is stale or was edited on one node only, which must not
        cause any instance to stop.
        """
        return all(response.places in (None, self._places()) for response in self._others())

    def has_same_file(self) -> bool:
        """Return whether all live peers have this node's configuration, so that workers may receive it."""
        return all(response.digest in {"", self._context.config.digest} for response in self._others())

    def _others(self) -> Iterator[Agreed]:
        """Yield the most recent replication response of each peer that is alive."""
        for peer, (_, response) in self._told.items():
            if self._context.cluster.peer_status(peer) is PeerStanding.ALIVE:
                yield response

    def _places(self) -> dict[str, list[str]]:
        return {str(spec.name): sorted(spec.nodes) for spec in self._context.config.pools}

    def unsaved(self) -> list[NodeId]:
        """Return the nodes that failed to write the desired state to disk and so hold it only in memory."""
        others = [NodeId(response.node) for response in self._others() if response.unsaved]
        return [*([self._context.me] if self._unsaved else []), *others]

    async def learn(self) -> None:
        """Exchange the desired state with the peers and adopt the newest. Retry a failed disk write."""
        await self._keep(self.book)
        await self._spread(self.book)

    async def propose(
        self,
        pages: Mapping[HierarchyId, PoolState],
        above: int = 0,
        *,
        out: Mapping[HierarchyId, int] | None = None,
        lost: tuple[str, ...] | None = None,
    ) -> Result:
        """Replicate a new version of the desired state, and adopt it locally if the peers accept it.

        The new version number exceeds `above`, which is the highest version that a worker has applied and
        that the voting nodes may have lost. `out` and `lost` set the `DesiredState` fields of the same names,
        and None leaves them unchanged.
        """
        state = self.book.after(pages, self._context.me, above, out=out, lost=lost)
        if rejection := await self._spread(state):
            return Result.rejected(rejection)
        await self._keep(state)
        return Result.done()

    async def _spread(self, book: DesiredState) -> Rejection | None:
        """Send `state` to all peers. Return a rejection if a peer has a newer one or too few respond.

        A majority must acknowledge the state, unless all other peers are known to be unavailable and this
        node is still the planner. A newer state from a peer is adopted.
        """
        peers = self._context.peers
        responses = dict(
            zip(peers, await asyncio.gather(*(self._tell(peer, book) for peer in peers)), strict=True)
        )
        peer_states = [peer_state for peer_state in responses.values() if peer_state is not None]
        newest = max(peer_states, key=lambda peer_state: (peer_state.number, peer_state.by), default=book)
        if newest.is_newer(book):
            await self._keep(newest)
            return Rejection(say("pools-changed-meanwhile"))
        if len(peer_states) + 1 > len(peers) - len(peer_states):
            return None
        others_unavailable = all(
            self._context.rpc.why_silent(peer) for peer in peers if responses[peer] is None
        )
        if others_unavailable and self.planner() == self._context.me:
            return None
        return Rejection(say("pools-unconfirmed"))

    async def _tell(self, peer: NodeId, book: DesiredState) -> DesiredState | None:
        """Send `state` to a peer. Return the peer's resulting state, or None if it is unavailable."""
        if self._context.rpc.why_silent(peer):
            return None
        try:
            response = await self._context.rpc.call(peer, AGREE, book)
        except PeerUnavailableError:
            return None
        self._told[peer] = self._context.clock.monotonic(), response
        return response.book

    async def _hear(self, book: DesiredState) -> Agreed:
        """Adopt the desired state that a peer sent if it is newer, and respond with this node's state."""
        await self._keep(book)
        return Agreed(
            node=self._context.me,
            book=self.book,
            unsaved=self._unsaved,
            follows=self.planner() or "",
            digest=self._context.config.digest,
            places=self._places(),
        )

    async def _keep(self, book: DesiredState) -> None:
        """Adopt `state` if it is newer than the current one, and write the result to disk.

        The state takes effect even if the write fails. The next call retries the write.
        """
        is_newer = book.is_newer(self.book)
        if not is_newer and not self._unsaved:
            return
        book = self.book = book if is_newer else self.book
        try:
            await self._disk.do(lambda: replace_file(self._path, msgspec.json.encode(book)))
            self._unsaved = False
        except OSError as error:
            if not self._unsaved:
                _log.warning(
                    "Cannot write %s, so the pool state is kept only in memory: %s", self._path, error
                )
            self._unsaved = True
