"""Replicates the desired state of pools to the disk of every voting node, and selects the planner node.

The planner, which alone changes the state, is the first reachable node in configuration order, and it must
have quorum. Safety does not depend on there being only one planner. If two nodes plan briefly, the state with
the higher version wins, and a surplus instance does no harm.
"""

import asyncio
import logging
from collections.abc import Iterator, Mapping

from agent.comm.rpc import PeerUnavailableError
from agent.core.enums import PeerStanding
from agent.core.ids import HierarchyId, NodeId
from agent.core.text.phrases import message
from agent.plan.pools.state import PoolState
from agent.pools.messages import AGREE, DesiredState, ReplicationResponse
from agent.runtime.context import ServiceContext
from agent.runtime.result import Rejection, Result
from agent.storage.document_file import DocumentFile
from agent.storage.stores import StoreKind

FILE = "pools.json"  # Relative to the state directory.
DISK_TIMEOUT_S = 2.0
PLANNER_HINT_TTL_S = 6.0  # How long a peer's statement of which node is the planner remains valid.

_log = logging.getLogger(__name__)


class StateReplicator:
    """Holds this node's copy of the pools' desired state, persists it, and synchronizes it with the peers."""

    def __init__(self, context: ServiceContext) -> None:
        self.state = DesiredState()
        self._context = context
        self._file = DocumentFile(
            StoreKind.POOLS,
            context.state_dir / FILE,
            DesiredState,
            merge=self._merge_stored,
            snapshot=lambda: self.state,
            timeout_s=DISK_TIMEOUT_S,
            emit=context.emit,
        )
        self._unsaved = False  # Whether the last attempt to write the state to disk failed.
        # The time and content of each peer's last response.
        self._responses: dict[NodeId, tuple[float, ReplicationResponse]] = {}
        context.rpc.register(AGREE, self._handle_state)

    async def load(self) -> None:
        """Load the desired state from disk. If the file is unreadable, the peers supply it later."""
        await self._file.load()

    def _merge_stored(self, stored: DesiredState) -> None:
        if stored.is_newer(self.state):  # A peer may have sent a newer state during the read.
            self.state = stored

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
            response.follows
            for since, response in self._responses.values()
            if now - since < PLANNER_HINT_TTL_S
        ]
        earlier = [node for node in nodes[: nodes.index(me)] if node in peer_planners]
        return earlier[0] if earlier else me

    def has_same_pools(self) -> bool:
        """Return whether all live peers are configured with the same pools, on the same nodes, as this node.

        A difference means that one configuration is stale or was edited on one node only, which must not
        cause any instance to stop.
        """
        return all(response.places in (None, self._pool_nodes()) for response in self._live_responses())

    def has_same_config(self) -> bool:
        """Return whether all live peers have this node's configuration, so that workers may receive it."""
        return all(
            response.digest in {"", self._context.config.digest} for response in self._live_responses()
        )

    def _live_responses(self) -> Iterator[ReplicationResponse]:
        """Yield the most recent replication response of each peer that is alive."""
        for peer, (_, response) in self._responses.items():
            if self._context.cluster.peer_status(peer) is PeerStanding.ALIVE:
                yield response

    def _pool_nodes(self) -> dict[str, list[str]]:
        return {str(spec.name): sorted(spec.nodes) for spec in self._context.config.pools}

    def unsaved_nodes(self) -> list[NodeId]:
        """Return the nodes that failed to write the desired state to disk and so hold it only in memory."""
        others = [NodeId(response.node) for response in self._live_responses() if response.unsaved]
        return [*([self._context.me] if self._unsaved else []), *others]

    async def synchronize(self) -> None:
        """Exchange the desired state with the peers and adopt the newest. Retry a failed disk write."""
        await self._adopt(self.state)
        await self._replicate(self.state)

    async def propose(
        self,
        pool_states: Mapping[HierarchyId, PoolState],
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
        state = self.state.next_version(pool_states, self._context.me, above, out=out, lost=lost)
        if rejection := await self._replicate(state):
            return Result.rejected(rejection)
        await self._adopt(state)
        return Result.done()

    async def _replicate(self, state: DesiredState) -> Rejection | None:
        """Send `state` to all peers. Return a rejection if a peer has a newer one or too few respond.

        A majority must acknowledge the state, unless all other peers are known to be unavailable and this
        node is still the planner. A newer state from a peer is adopted.
        """
        peers = self._context.peers
        responses = dict(
            zip(peers, await asyncio.gather(*(self._send_state(peer, state) for peer in peers)), strict=True)
        )
        peer_states = [peer_state for peer_state in responses.values() if peer_state is not None]
        newest = max(peer_states, key=lambda peer_state: (peer_state.number, peer_state.by), default=state)
        if newest.is_newer(state):
            await self._adopt(newest)
            return Rejection(message("pools-changed-meanwhile"))
        if len(peer_states) + 1 > len(peers) - len(peer_states):
            return None
        others_unavailable = all(
            self._context.rpc.unavailable_reason(peer) for peer in peers if responses[peer] is None
        )
        if others_unavailable and self.planner() == self._context.me:
            return None
        return Rejection(message("pools-unconfirmed"))

    async def _send_state(self, peer: NodeId, state: DesiredState) -> DesiredState | None:
        """Send `state` to a peer. Return the peer's resulting state, or None if it is unavailable."""
        if self._context.rpc.unavailable_reason(peer):
            return None
        try:
            response = await self._context.rpc.call(peer, AGREE, state)
        except PeerUnavailableError:
            return None
        self._responses[peer] = self._context.clock.monotonic(), response
        return response.book

    async def _handle_state(self, state: DesiredState) -> ReplicationResponse:
        """Adopt the desired state that a peer sent if it is newer, and respond with this node's state."""
        await self._adopt(state)
        return ReplicationResponse(
            node=self._context.me,
            book=self.state,
            unsaved=self._unsaved,
            follows=self.planner() or "",
            digest=self._context.config.digest,
            places=self._pool_nodes(),
        )

    async def _adopt(self, state: DesiredState) -> None:
        """Adopt `state` if it is newer than the current one, and write the result to disk.

        The state takes effect even if the write fails. The next call retries the write.
        """
        is_newer = state.is_newer(self.state)
        if not is_newer and not self._unsaved:
            return
        self.state = state if is_newer else self.state
        try:
            await self._file.save()
            self._unsaved = False
        except OSError as error:
            if not self._unsaved:
                _log.warning(
                    "Cannot write %s, so the pool state is kept only in memory: %s", self._file.path, error
                )
            self._unsaved = True
