"""What is agreed about pools: on the disk of every node that votes, and changed by one of them at a time.

Who plans is the first node, in the file's order, that the others hear; it needs a majority. No promise rests
on there being only one: where two plan for a moment, the greater number holds, and an instance too many harms
nobody.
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

FILE = "pools.json"  # in the state directory
DISK_S = 2.0
FOLLOWS_FOR_S = 6.0  # a node's word on whom it follows is believed so long

_log = logging.getLogger(__name__)


class StateReplicator:
    """The book, as this node has it."""

    def __init__(self, context: ServiceContext) -> None:
        self.book = DesiredState()
        self._context, self._disk, self._path = context, Disk(DISK_S), context.state_dir / FILE
        self._unsaved = False  # the disk didn't take the book
        self._told: dict[NodeId, tuple[float, Agreed]] = {}  # what others said last, and when
        context.rpc.register(AGREE, self._hear)

    async def load(self) -> None:
        """What an earlier life knew; nothing where that can't be read: others have it."""
        try:
            stored = msgspec.json.decode(await self._disk.do(self._path.read_bytes), type=DesiredState)
            if stored.is_newer(self.book):  # after a restart of the coordinator, memory may be ahead
                self.book = stored
        except FileNotFoundError:
            pass
        except (OSError, *DECODE_ERRORS) as error:
            _log.warning("%s can't be read, so another node's is taken: %s", self._path, error)

    def planner(self) -> NodeId | None:
        """Who plans, as far as this node hears; None: nobody has a majority."""
        cluster, me = self._context.cluster, self._context.me
        nodes = self._context.config.cluster.nodes
        heard = [each for each in nodes if cluster.peer_status(each) in (None, PeerStanding.ALIVE)]
        if heard[0] != me:
            return heard[0]
        if not cluster.has_majority(self._context.clock.boottime_ms()):
            return None
        now = self._context.clock.monotonic()
        told = [each.follows for since, each in self._told.values() if now - since < FOLLOWS_FOR_S]
        earlier = [each for each in nodes[: nodes.index(me)] if each in told]
        return earlier[0] if earlier else me

    def has_same_pools(self) -> bool:
        """Do the others that are heard have the same pools in their files, on the same nodes?

        Else one of the files is out of date, or was edited there alone: no instance may stop for that.
        """
        return all(each.places in (None, self._places()) for each in self._others())

    def has_same_file(self) -> bool:
        """Do they have the same configuration? Only such a one is for workers."""
        return all(each.digest in {"", self._context.config.digest} for each in self._others())

    def _others(self) -> Iterator[Agreed]:
        """What the others that are heard said last."""
        for peer, (_, said) in self._told.items():
            if self._context.cluster.peer_status(peer) is PeerStanding.ALIVE:
                yield said

    def _places(self) -> dict[str, list[str]]:
        return {str(each.name): sorted(each.nodes) for each in self._context.config.pools}

    def unsaved(self) -> list[NodeId]:
        """The nodes whose disks didn't take the book: it holds, until their agents end."""
        others = [NodeId(each.node) for each in self._others() if each.unsaved]
        return [*([self._context.me] if self._unsaved else []), *others]

    async def learn(self) -> None:
        """Take the newest book of all that are heard."""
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
        """Replicate these pages to every reachable node. They are active if the result is accepted.

        `above`: the number of a book that workers have followed and nobody has any more. `out`: what was
        stopped with everything else, `lost`: see Book; None: as it is.
        """
        book = self.book.after(pages, self._context.me, above, out=out, lost=lost)
        if rejection := await self._spread(book):
            return Result.rejected(rejection)
        await self._keep(book)
        return Result.done()

    async def _spread(self, book: DesiredState) -> Rejection | None:
        """Send `book` to all peers, and check that a majority has it."""
        peers = self._context.peers
        told = dict(
            zip(peers, await asyncio.gather(*(self._tell(peer, book) for peer in peers)), strict=True)
        )
        answers = [each for each in told.values() if each is not None]
        newest = max(answers, key=lambda each: (each.number, each.by), default=book)
        if newest.is_newer(book):
            await self._keep(newest)
            return Rejection(say("pools-changed-meanwhile"))
        if len(answers) + 1 > len(peers) - len(answers):
            return None
        is_alone = all(self._context.rpc.why_silent(peer) for peer in peers if told[peer] is None)
        if is_alone and self.planner() == self._context.me:
            return None
        return Rejection(say("pools-unconfirmed"))

    async def _tell(self, peer: NodeId, book: DesiredState) -> DesiredState | None:
        """The peer's book after it has heard of this one; None: it says nothing."""
        if self._context.rpc.why_silent(peer):
            return None
        try:
            agreed = await self._context.rpc.call(peer, AGREE, book)
        except PeerUnavailableError:
            return None
        self._told[peer] = self._context.clock.monotonic(), agreed
        return agreed.book

    async def _hear(self, book: DesiredState) -> Agreed:
        """Another node's book: the newer one is kept."""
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
        """The newer one holds, also where the disk doesn't take it: that is tried again."""
        is_newer = book.is_newer(self.book)
        if not is_newer and not self._unsaved:
            return
        book = self.book = book if is_newer else self.book
        try:
            await self._disk.do(lambda: replace_file(self._path, msgspec.json.encode(book)))
            self._unsaved = False
        except OSError as error:
            if not self._unsaved:
                _log.warning("%s can't be written: %s", self._path, error)
            self._unsaved = True
