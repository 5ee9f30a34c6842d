"""What would happen if: every node gives a copy of its state, and the copies go on here in virtual time.

Keeps: the states in force are only read; the event loop has its own work done every few milliseconds.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from agent.core.ids import Instant, NodeId
from agent.core.state import NodeState
from agent.plan.course import Course, follow
from agent.plan.incidents import Incident
from agent.plan.lengths import Lengths
from agent.plan.rehearsal import Rehearsal, Snapshot
from agent.runtime.colleagues import Silent
from agent.runtime.context import ServiceContext
from agent.runtime.noticelog import LoggedNotice
from agent.runtime.slices import in_slices

TOPIC = "state"
WITHIN_S = 2.0
MOST_BYTES = 16 << 20  # of one state


class _NodeTold(msgspec.Struct, frozen=True):
    """One node's state."""

    at: Instant
    incarnation: int
    state: msgspec.Raw  # a NodeState


class Rehearsed(NamedTuple):
    """What came of it."""

    rehearsal: Rehearsal
    courses: list[Course]
    lengths: Lengths


class Planning:
    """Of one agent."""

    def __init__(
        self,
        context: ServiceContext,
        notices: Callable[[], Mapping[str, Sequence[LoggedNotice]]],
        incarnation: int,
    ) -> None:
        """`notices` returns each node's notices, from which the durations of actions are estimated."""
        self._context, self._notices, self._incarnation = context, notices, incarnation
        self._at_work = asyncio.Lock()  # one plan at a time
        context.rpc.answer(TOPIC, self._tell)

    async def foresee(self, incident: Incident) -> Rehearsed:
        """Have it happen to copies; raises LookupError where a node's state isn't to be had."""
        async with self._at_work:
            known = self._notices().values()
            lengths = Lengths((each.node, each.notice) for notices in known for each in notices)
            rehearsal = Rehearsal(await self._snapshots(), lengths)
            courses = await in_slices(follow(rehearsal, incident, self._context.me))
            return Rehearsed(rehearsal, courses, lengths)

    async def _snapshots(self) -> dict[NodeId, Snapshot]:
        peers = self._context.cluster.alive_peers()
        told = await asyncio.gather(*(self._ask(each) for each in peers))
        mine = _read(self._written())
        return {self._context.me: mine, **dict(zip(peers, told, strict=True))}

    async def _ask(self, peer: NodeId) -> Snapshot:
        try:
            return _read(await self._context.rpc.ask(peer, TOPIC, b"", WITHIN_S))
        except Silent as silent:
            raise LookupError(f"the state of {peer} isn't known: {silent}") from None
        except (msgspec.MsgspecError, UnicodeDecodeError, zlib.error):
            raise LookupError(f"the state of {peer} can't be read: its agent is another version") from None

    async def _tell(self, _body: bytes) -> bytes:
        return self._written()

    def _written(self) -> bytes:
        """A thousand resources are 700 kB, and 20 kB in a letter, which holds up no vote."""
        at, state = self._context.clock.boottime_ms(), self._context.cluster.encoded_state()
        told = _NodeTold(at, self._incarnation, state)
        return zlib.compress(msgspec.json.encode(told), level=1)


def _read(written: bytes) -> Snapshot:
    """A copy that shares nothing with the state."""
    told = msgspec.json.decode(zlib.decompressobj().decompress(written, MOST_BYTES), type=_NodeTold)
    state = msgspec.json.decode(told.state, type=NodeState)
    return Snapshot(state=state, at=told.at, incarnation=told.incarnation)
