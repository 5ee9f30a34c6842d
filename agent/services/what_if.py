"""Predicts the effect of an incident for `kage plan`, by simulating copies of all live nodes in virtual time.

Invariants:
- The simulation never modifies the live state of any node.
- The simulation yields to the event loop every few milliseconds.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from agent.comm.rpc import DECODE_ERRORS, EMPTY, Method, compressed, json_of
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import BringInService
from agent.core.state import NodeState
from agent.decoding import decode_json
from agent.moves.move_checks import MoveCause
from agent.moves.planned_moves import PlannedMove, PlannedMoves
from agent.moves.stop_obstacles import Obstacle
from agent.plan.durations import DurationEstimator
from agent.plan.incidents import Incident, NodeLeaves, NodeLost
from agent.plan.outcome import HierarchyOutcome, simulate_incident
from agent.plan.simulation import ClusterSimulation, Snapshot
from agent.runtime.context import ServiceContext
from agent.storage.notice_log import LoggedNotice
from agent.system.timeslice import run_in_slices
from recovery_kits.sdk.bystanders import Bystander

RPC_TIMEOUT_S = 2.0
MAX_STATE_BYTES = 16 << 20  # The maximum decompressed size of one node's state.


class _StateResponse(msgspec.Struct, frozen=True):
    """The RPC response that carries a snapshot of one node's core state."""

    at: Instant
    incarnation: int
    state: msgspec.Raw  # A JSON-encoded NodeState.


# The state of 1,000 resources is 700 kB, or 20 kB compressed, which is too small to delay a vote.
STATE = Method("state", EMPTY, compressed(json_of(_StateResponse), MAX_STATE_BYTES), RPC_TIMEOUT_S)


class SimulationResult(NamedTuple):
    """The result of simulating an incident, with the simulation and the action durations that it assumed."""

    simulation: ClusterSimulation
    courses: list[HierarchyOutcome]
    durations: DurationEstimator


class IncidentSimulator:
    """Simulates incidents for `kage plan`, and serves this node's state to peers that run a simulation."""

    def __init__(
        self,
        context: ServiceContext,
        notices: Callable[[], Mapping[str, Sequence[LoggedNotice]]],
        incarnation: int,
        *,
        moves: PlannedMoves,
        find_bystanders: Callable[[HierarchyId], Awaitable[list[Bystander]]],
    ) -> None:
        """Register the RPC handler that serves this node's state.

        `notices` returns each node's notices, from which the durations of actions are estimated.
        """
        self._context, self._notices, self._incarnation = context, notices, incarnation
        self._moves = moves
        self._find_bystanders = find_bystanders
        self._lock = asyncio.Lock()  # Only one simulation runs at a time.
        context.rpc.register(STATE, self._handle_state)

    async def simulate(self, incident: Incident) -> SimulationResult:
        """Simulate `incident` on snapshots of all live nodes. Raise LookupError if one is unavailable."""
        async with self._lock:
            logs = self._notices().values()
            durations = DurationEstimator(
                (logged.node, logged.notice) for notices in logs for logged in notices
            )
            simulation = ClusterSimulation(await self._snapshots(), durations)
            courses = await run_in_slices(simulate_incident(simulation, incident, self._context.me))
            return SimulationResult(simulation, courses, durations)

    async def check_targets(self, incident: Incident) -> str:
        """Return why a node that would take over is not ready, or "", as a real move would."""
        if (planned := _planned_move(incident)) is None:
            return ""
        cause, move = planned
        # A plan shows the obstacles on the owner separately, so they must not end the checks.
        return (await self._moves.check(cause, replace(move, obstacles=()))).reason

    async def find_obstacles(self, incident: Incident) -> list[Obstacle]:
        """Return the obstacles on the owner that a real planned move would find."""
        planned = _planned_move(incident)
        return [] if planned is None else await self._moves.find_obstacles(*planned)

    async def stop_obstacles(self, name: HierarchyId) -> list[Obstacle]:
        """Return the obstacles to stopping one hierarchy on its owner."""
        return await self._moves.search_owner([name])

    async def find_bystanders(self, name: HierarchyId) -> tuple[NodeId | None, list[Bystander]]:
        """Return the owner of a hierarchy, and the other processes there that its stop will terminate."""
        return self._context.cluster.owner_of(name), await self._find_bystanders(name)

    async def _snapshots(self) -> dict[NodeId, Snapshot]:
        peers = self._context.cluster.alive_peers()
        replies, failures = await self._context.rpc.call_all(peers, STATE, None)
        for peer, failure in failures.items():
            raise LookupError(f"cannot fetch the state of {peer}: {failure}")
        states = {self._context.me: await self._handle_state(None), **replies}
        return {node: _decode_snapshot(node, response) for node, response in states.items()}

    async def _handle_state(self, _request: None) -> _StateResponse:
        context = self._context
        return _StateResponse(context.clock.boottime_ms(), self._incarnation, context.cluster.encoded_state())


def _planned_move(incident: Incident) -> tuple[MoveCause, PlannedMove] | None:
    """Return the cause and the move whose checks a plan of `incident` shows, or None if it has none."""
    if isinstance(incident, NodeLost):
        return MoveCause.NODE_LOSS_PLAN, PlannedMove(node=incident.node)
    if isinstance(incident, NodeLeaves):
        return MoveCause.LEAVE_PLAN, PlannedMove(node=incident.node)
    if isinstance(incident, BringInService) and incident.node is not None:
        return MoveCause.SWITCHOVER_PLAN, PlannedMove(hierarchy=incident.hierarchy, target=incident.node)
    return None


def _decode_snapshot(node: NodeId, response: _StateResponse) -> Snapshot:
    """Decode a node's state into an independent snapshot. Raise LookupError if it cannot be decoded."""
    try:
        state = decode_json(response.state, type=NodeState)
    except DECODE_ERRORS:
        raise LookupError(f"cannot decode the state of {node}: it runs a different agent version") from None
    return Snapshot(state=state, at=response.at, incarnation=response.incarnation)
