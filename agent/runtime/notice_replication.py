"""Replication of the event log (notices) between nodes, so that each node has the history of all.

Each agent long-polls every peer for the notices that follow the last one it has from that peer. It fetches
the notices of an unreachable node from the other peers. After a start, it also fetches its own notices from
previous runs, because a power failure or a kill can lose the latest entries of its file.

Invariants:
- A replicated log has no gaps, because a node always requests the notices that follow its last one. Only the
  oldest notices are dropped.
- A response is small enough not to delay a vote.
- An unresponsive peer delays a query by at most `REFRESH_TIMEOUT_S`, and does not hide other nodes' notices.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from agent.comm.rpc import DECODE_ERRORS, Method, PeerRpc, PeerUnavailableError, UnreadableReplyError, json_of
from agent.core.ids import NodeId
from agent.storage.notice_log import LoggedNotice, NoticeLog, decode_notice, encode_notice

REFRESH_TIMEOUT_S = 1.0  # the total time for fetching the latest notices from all peers
MAX_BATCH_BYTES = 12_000  # the size of the notices in one response, which then takes a single round trip
LONG_POLL_TIMEOUT_S = 10.0  # the time that a peer waits for a new notice before it sends an empty response
BATCH_DELAY_S = 0.1  # Notices that are emitted within this time are batched into one response.
PAUSE_S = 0.05  # the pause between two requests to the same peer
RETRY_S = 2.0  # the delay after a peer failed to respond


class _NoticesRequest(msgspec.Struct, frozen=True):
    """An RPC request for the notices that follow the given notice id of each node."""

    after: dict[str, int]
    wait_ms: int = 0  # the long-poll timeout, which applies if there are no such notices yet


class _NoticesResponse(msgspec.Struct, frozen=True):
    """An RPC response with the next batch of the requested notices, in order for each node."""

    time: float  # the responder's wall-clock time
    notices: list[msgspec.Raw]
    more: bool = False


EVENTS = Method(
    "events", json_of(_NoticesRequest), json_of(_NoticesResponse), LONG_POLL_TIMEOUT_S + REFRESH_TIMEOUT_S
)


@dataclass(frozen=True)
class NodeSource:
    """The replication status of one node's notices, and the offset of that node's clock."""

    node: NodeId
    error: str = ""  # the reason why newer notices may be missing, or ""
    ahead_s: float | None = None  # the lead of that node's clock over this node's; None if not measured


class NoticeReplicator:
    """The cluster-wide event history: this node's own notices, and replicas of its peers' notices."""

    def __init__(
        self, me: NodeId, peers: Iterable[NodeId], own: NoticeLog, *, rpc: PeerRpc, path: Path
    ) -> None:
        self._me, self._peers, self._own, self._rpc = me, tuple(peers), own, rpc
        self._replicas = NoticeLog(path, me)
        self._is_loaded = False
        # The latest known notice id of each node. For this node, only previous runs count.
        self._last_ids = dict.fromkeys((me, *self._peers), 0)
        self._recovery_peers = set(
            self._peers
        )  # peers that may have more notices from this node's previous runs
        self._new_notice = asyncio.Event()  # set and replaced whenever this node emits a notice
        self.changed = asyncio.Event()  # set at each new notice of any node; one reader clears it
        rpc.register(EVENTS, self._handle_request)

    def on_local_notice(self) -> None:
        """Wake the peers' long-poll requests, because this node has emitted a notice."""
        self.changed.set()
        self._new_notice.set()
        self._new_notice = asyncio.Event()

    async def run(self) -> None:
        """Load the replicated notices from disk, then fetch new notices from all peers until cancelled."""
        if not self._is_loaded:  # `run` is called again after a failure.
            await self._replicas.load()
            self._last_ids[self._me], self._is_loaded = self._own.loaded_id, True
        for notice in self._replicas.all():
            if notice.node in self._last_ids:
                self._last_ids[notice.node] = max(self._last_ids[notice.node], notice.id)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._replicas.run())
            for peer in self._peers:
                group.create_task(self._follow(peer))

    def notices_by_node(self, after: Mapping[str, int] | None = None) -> Mapping[str, Sequence[LoggedNotice]]:
        """Return all known notices, grouped by the node that emitted them and sorted oldest first.

        `after` maps nodes to the ID of the last notice to leave out.
        """
        after = after or {}
        by_node = defaultdict[str, dict[int, LoggedNotice]](dict)
        for notice in self._replicas.all():
            if notice.node in self._last_ids and notice.id > after.get(notice.node, 0):
                by_node[notice.node][notice.id] = notice
        for notice in self._own.all():
            if notice.id > after.get(self._me, 0):
                by_node[self._me][notice.id] = notice
        return {node: [by_id[number] for number in sorted(by_id)] for node, by_id in by_node.items()}

    async def refresh(self) -> list[NodeSource]:
        """Fetch the latest notices from all peers, and return the replication status of every node.

        The call takes at most `REFRESH_TIMEOUT_S`.
        """
        tasks = [asyncio.create_task(self._catch_up(peer)) for peer in self._peers]
        return [NodeSource(self._me), *await asyncio.gather(*tasks)]

    async def flush(self) -> None:
        """Write the replicated notices to disk."""
        await self._replicas.flush()

    async def _follow(self, peer: NodeId) -> None:
        while True:
            try:
                await self._fetch(
                    peer, wait_s=LONG_POLL_TIMEOUT_S, timeout_s=LONG_POLL_TIMEOUT_S + REFRESH_TIMEOUT_S
                )
            except PeerUnavailableError:
                await asyncio.sleep(RETRY_S)
            else:
                await asyncio.sleep(PAUSE_S)

    async def _catch_up(self, peer: NodeId) -> NodeSource:
        ahead_s, deadline = None, time.monotonic() + REFRESH_TIMEOUT_S
        try:
            while True:
                response, ahead_s = await self._fetch(peer, wait_s=0, timeout_s=deadline - time.monotonic())
                if not response.more:
                    return NodeSource(peer, ahead_s=ahead_s)
        except PeerUnavailableError as error:
            return NodeSource(
                peer,
                error=str(error)
                if ahead_s is None
                else "some of the node's events have not been received yet",
            )

    async def _fetch(
        self, peer: NodeId, *, wait_s: float, timeout_s: float
    ) -> tuple[_NoticesResponse, float]:
        """Fetch and store one batch of notices from `peer`.

        Return the response, and the number of seconds by which the peer's clock is ahead of this node's. The
        offset is accurate to half a round trip.
        """
        nodes = [node for node in self._peers if node == peer or self._rpc.unavailable_reason(node)]
        if peer in self._recovery_peers:
            nodes.append(self._me)
        request = _NoticesRequest(
            {node: self._last_ids[node] for node in nodes}, wait_ms=round(wait_s * 1_000)
        )
        sent = time.time()
        response = await self._rpc.call(peer, EVENTS, request, timeout_s=timeout_s)
        midpoint = (sent + time.time()) / 2
        try:
            notices = [decode_notice(raw) for raw in response.notices]
        except DECODE_ERRORS as error:
            raise UnreadableReplyError(error) from None
        own_history_complete = not response.more
        for notice in notices:
            if notice.node == self._me and notice.id >= self._own.first_id:
                own_history_complete = True
            elif notice.id > self._last_ids.get(notice.node, notice.id):  # Skip duplicates and unknown nodes.
                self._last_ids[notice.node] = notice.id
                self._replicas.add_replicated(notice)
                self.changed.set()
        if own_history_complete:
            self._recovery_peers.discard(peer)
        return response, response.time - midpoint

    async def _handle_request(self, request: _NoticesRequest) -> _NoticesResponse:
        """Handle a peer's request for notices, waiting up to its long-poll timeout if there are none yet."""
        if request.wait_ms > 0 and not self._notices_after(request):
            try:
                async with asyncio.timeout(min(request.wait_ms / 1_000, LONG_POLL_TIMEOUT_S)):
                    await self._new_notice.wait()
                await asyncio.sleep(BATCH_DELAY_S)
            except TimeoutError:
                pass
        lines, bytes_left = list[msgspec.Raw](), MAX_BATCH_BYTES
        for notice in (pending := self._notices_after(request)):
            line = encode_notice(notice)
            bytes_left -= len(line)
            if bytes_left < 0 and lines:
                break
            lines.append(msgspec.Raw(line))
        return _NoticesResponse(time.time(), lines, more=len(lines) < len(pending))

    def _notices_after(self, request: _NoticesRequest) -> list[LoggedNotice]:
        """Return the local and replicated notices that follow the ids in `request`."""
        notices = [
            notice for notice in self._own.all() if notice.id > request.after.get(notice.node, notice.id)
        ]
        if request.after.keys() != {self._me}:
            replicated = (
                notice
                for notice in self._replicas.all()
                if notice.id > request.after.get(notice.node, notice.id)
            )
            notices += sorted(replicated, key=lambda notice: (notice.node, notice.id))
        return notices
