"""What happened on every node: this node's own notices, and copies of what the others told.

Each agent asks every peer for what came after the last notice that it has of it; the peer answers when there
is something. Of a node that isn't heard, others are asked for what they have. So is, at first, what this node
itself told in an earlier life: a power cut or a kill takes the newest from its own file.

Keeps: copies have no gaps, but for the oldest, which are dropped: a node is always asked for what follows; a
letter is short enough to hold up no vote; a peer that is silent costs a question `FRESH_WITHIN_S` and hides
nothing of the others.
"""

from __future__ import annotations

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

FRESH_WITHIN_S = 1.0  # for all peers together to tell what is new
MOST_BYTES = 12_000  # of notices in a letter: it goes out in one round trip
WAIT_S = 10.0  # for news, before a peer answers that there is none
GATHER_S = 0.1  # what is told at the same time goes into one letter
PAUSE_S = 0.05  # between two letters of a long story
RETRY_S = 2.0  # after a peer was silent


class _AskedEvents(msgspec.Struct, frozen=True):
    """What came after these ids, by node?"""

    after: dict[str, int]
    wait_ms: int = 0  # for the answering node to tell something, if there is nothing yet


class _News(msgspec.Struct, frozen=True):
    """The next notices of those nodes, each node's in order."""

    time: float  # on the answering node's wall
    notices: list[msgspec.Raw]
    more: bool = False


EVENTS = Method("events", json_of(_AskedEvents), json_of(_News), WAIT_S + FRESH_WITHIN_S)


@dataclass(frozen=True)
class NodeSource:
    """What stands behind the notices of one node."""

    node: NodeId
    trouble: str = ""  # why there may be newer ones than are known here
    ahead_s: float | None = None  # its clock before this node's; None: it wasn't asked


class History:
    """The notices of all nodes, as far as this one can know them."""

    def __init__(
        self, me: NodeId, peers: Iterable[NodeId], own: NoticeLog, *, colleagues: PeerRpc, path: Path
    ) -> None:
        self._me, self._peers, self._own, self._colleagues = me, tuple(peers), own, colleagues
        self._copies = NoticeLog(path, me)
        self._is_loaded = False
        self._last = dict.fromkeys(
            (me, *self._peers), 0
        )  # the newest id known of each; of `me` in earlier lives
        self._unasked = set(self._peers)  # who may know more of this node's earlier lives
        self._told = asyncio.Event()  # set, and replaced, with this node's next notice
        colleagues.register(EVENTS, self._tell)

    def noticed(self) -> None:
        """This node told something."""
        self._told.set()
        self._told = asyncio.Event()

    async def run(self) -> None:
        """Follow the peers until cancelled."""
        if not self._is_loaded:  # `run` is called again after a failure
            await self._copies.load()
            self._last[self._me], self._is_loaded = self._own.loaded_id, True
        for each in self._copies.all():
            if each.node in self._last:
                self._last[each.node] = max(self._last[each.node], each.id)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._copies.run())
            for peer in self._peers:
                group.create_task(self._follow(peer))

    def known(self) -> Mapping[str, Sequence[LoggedNotice]]:
        """What each node told, oldest first."""
        by_node = defaultdict[str, dict[int, LoggedNotice]](dict)
        for each in self._copies.all():
            if each.node in self._last:
                by_node[each.node][each.id] = each
        for each in self._own.all():
            by_node[self._me][each.id] = each
        return {node: [told[number] for number in sorted(told)] for node, told in by_node.items()}

    async def refresh(self) -> list[NodeSource]:
        """Ask every peer for what is new; returns within `FRESH_WITHIN_S`."""
        asked = [asyncio.create_task(self._catch_up(peer)) for peer in self._peers]
        return [NodeSource(self._me), *await asyncio.gather(*asked)]

    async def flush(self) -> None:
        """Write what was copied."""
        await self._copies.flush()

    async def _follow(self, peer: NodeId) -> None:
        while True:
            try:
                await self._fetch(peer, wait_s=WAIT_S, within_s=WAIT_S + FRESH_WITHIN_S)
            except PeerUnavailableError:
                await asyncio.sleep(RETRY_S)
            else:
                await asyncio.sleep(PAUSE_S)

    async def _catch_up(self, peer: NodeId) -> NodeSource:
        ahead_s, until = None, time.monotonic() + FRESH_WITHIN_S
        try:
            while True:
                news, ahead_s = await self._fetch(peer, wait_s=0, within_s=until - time.monotonic())
                if not news.more:
                    return NodeSource(peer, ahead_s=ahead_s)
        except PeerUnavailableError as silent:
            return NodeSource(
                peer, trouble=str(silent) if ahead_s is None else "some events haven't arrived yet"
            )

    async def _fetch(self, peer: NodeId, *, wait_s: float, within_s: float) -> tuple[_News, float]:
        """Take the next letter of news; how far the peer's clock is ahead, to half a round trip."""
        others = [each for each in self._peers if each == peer or self._colleagues.why_silent(each)]
        if peer in self._unasked:
            others.append(self._me)
        asked = _AskedEvents({each: self._last[each] for each in others}, wait_ms=round(wait_s * 1_000))
        sent = time.time()
        news = await self._colleagues.call(peer, EVENTS, asked, timeout_s=within_s)
        middle = (sent + time.time()) / 2
        try:
            notices = [decode_notice(each) for each in news.notices]
        except DECODE_ERRORS as error:
            raise UnreadableReplyError(error) from None
        earlier_lives_told = not news.more
        for each in notices:
            if each.node == self._me and each.id >= self._own.first_id:
                earlier_lives_told = True
            elif each.id > self._last.get(
                each.node, each.id
            ):  # else another letter brought it, or it is nobody's
                self._last[each.node] = each.id
                self._copies.take(each)
        if earlier_lives_told:
            self._unasked.discard(peer)
        return news, news.time - middle

    async def _tell(self, asked: _AskedEvents) -> _News:
        """A peer asks."""
        if asked.wait_ms > 0 and not self._after(asked):
            try:
                async with asyncio.timeout(min(asked.wait_ms / 1_000, WAIT_S)):
                    await self._told.wait()
                await asyncio.sleep(GATHER_S)
            except TimeoutError:
                pass
        lines, room = list[msgspec.Raw](), MOST_BYTES
        for each in (found := self._after(asked)):
            line = encode_notice(each)
            room -= len(line)
            if room < 0 and lines:
                break
            lines.append(msgspec.Raw(line))
        return _News(time.time(), lines, more=len(lines) < len(found))

    def _after(self, asked: _AskedEvents) -> list[LoggedNotice]:
        known = [each for each in self._own.all() if each.id > asked.after.get(each.node, each.id)]
        if asked.after.keys() != {self._me}:
            copied = (each for each in self._copies.all() if each.id > asked.after.get(each.node, each.id))
            known += sorted(copied, key=lambda each: (each.node, each.id))
        return known
