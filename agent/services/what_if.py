"""What would happen if: every node gives a copy of its state, and the copies go on here in virtual time.

Keeps: the states in force are only read; the event loop has its own work done every few milliseconds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from agent.comm.rpc import DECODE_ERRORS, EMPTY, Method, compressed, json_of
from agent.core.ids import Instant, NodeId
from agent.core.state import NodeState
from agent.plan.durations import Lengths
from agent.plan.incidents import Incident
from agent.plan.outcome import Course, follow
from agent.plan.simulation import Rehearsal, Snapshot
from agent.runtime.context import ServiceContext
from agent.storage.notice_log import LoggedNotice
from agent.system.timeslice import in_slices

WITHIN_S = 2.0
MOST_BYTES = 16 << 20  # of one state


class _NodeTold(msgspec.Struct, frozen=True):
    """One node's state."""

    at: Instant
    incarnation: int
    state: msgspec.Raw  # a NodeState


# A thousand resources are 700 kB, and 20 kB compressed, which delays no vote.
STATE = Method("state", EMPTY, compressed(json_of(_NodeTold), MOST_BYTES), WITHIN_S)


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
        context.rpc.register(STATE, self._tell)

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
        replies, failures = await self._context.rpc.call_all(peers, STATE, None)
        for peer, failure in failures.items():
            raise LookupError(f"the state of {peer} isn't known: {failure}")
        states = {self._context.me: await self._tell(None), **replies}
        return {node: _read(node, told) for node, told in states.items()}

    async def _tell(self, _request: None) -> _NodeTold:
        context = self._context
        return _NodeTold(context.clock.boottime_ms(), self._incarnation, context.cluster.encoded_state())


def _read(node: NodeId, told: _NodeTold) -> Snapshot:
    """Decode a node's state into a copy that shares nothing with it. Raise LookupError if that fails."""
    try:
        state = msgspec.json.decode(told.state, type=NodeState)
    except DECODE_ERRORS:
        raise LookupError(f"the state of {node} can't be read: its agent is another version") from None
    return Snapshot(state=state, at=told.at, incarnation=told.incarnation)
