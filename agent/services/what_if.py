"""Predicts the effect of an incident for `kage plan`, by simulating copies of all live nodes in virtual time.

Invariants:
- The simulation never modifies the live state of any node.
- The simulation yields to the event loop every few milliseconds.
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
MOST_BYTES = 16 << 20  # The maximum decompressed size of one node's state.


class _NodeTold(msgspec.Struct, frozen=True):
    """The RPC response that carries a snapshot of one node's core state."""

    at: Instant
    incarnation: int
    state: msgspec.Raw  # A JSON-encoded NodeState.


# The state of 1,000 resources is 700 kB, or 20 kB compressed, which is too small to delay a vote.
STATE = Method("state", EMPTY, compressed(json_of(_NodeTold), MOST_BYTES), WITHIN_S)


class Rehearsed(NamedTuple):
    """The result of simulating an incident, with the simulation and the action durations that it assumed."""

    rehearsal: Rehearsal
    courses: list[Course]
    lengths: Lengths


class Planning:
    """Simulates incidents for `kage plan`, and serves this node's state to peers that run a simulation."""

    def __init__(
        self,
        context: ServiceContext,
        notices: Callable[[], Mapping[str, Sequence[LoggedNotice]]],
        incarnation: int,
    ) -> None:
        """Register the RPC handler that serves this node's state.

        `notices` returns each node's notices, from which the durations of actions are estimated.
        """
        self._context, self._notices, self._incarnation = context, notices, incarnation
        self._at_work = asyncio.Lock()  # Only one simulation runs at a time.
        context.rpc.register(STATE, self._tell)

    async def foresee(self, incident: Incident) -> Rehearsed:
        """Simulate `incident` on snapshots of all live nodes. Raise LookupError if one is unavailable."""
        async with self._at_work:
            logs = self._notices().values()
            durations = Lengths((logged.node, logged.notice) for notices in logs for logged in notices)
            simulation = Rehearsal(await self._snapshots(), durations)
            courses = await in_slices(follow(simulation, incident, self._context.me))
            return Rehearsed(simulation, courses, durations)

    async def _snapshots(self) -> dict[NodeId, Snapshot]:
        peers = self._context.cluster.alive_peers()
        replies, failures = await self._context.rpc.call_all(peers, STATE, None)
        for peer, failure in failures.items():
            raise LookupError(f"cannot fetch the state of {peer}: {failure}")
        states = {self._context.me: await self._tell(None), **replies}
        return {node: _read(node, response) for node, response in states.items()}

    async def _tell(self, _request: None) -> _NodeTold:
        context = self._context
        return _NodeTold(context.clock.boottime_ms(), self._incarnation, context.cluster.encoded_state())


def _read(node: NodeId, told: _NodeTold) -> Snapshot:
    """Decode a node's state into an independent snapshot. Raise LookupError if it cannot be decoded."""
    try:
        state = msgspec.json.decode(told.state, type=NodeState)
    except DECODE_ERRORS:
        raise LookupError(f"cannot decode the state of {node}: it runs a different agent version") from None
    return Snapshot(state=state, at=told.at, incarnation=told.incarnation)
