"""Read-only queries of the core's state, for services.

Invariants:
- No method changes the core's state or returns a mutable part of it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import dataclass

import msgspec

from agent.comm.stats import PeerInfo
from agent.core.context import NodeContext
from agent.core.enums import PeerStanding, Phase, Reason
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import Maintenance, Register
from agent.core.model import Hierarchy
from agent.core.node import Node
from agent.core.policy import maintenance, preconditions
from agent.core.policy.eligibility import next_node
from agent.core.policy.explanation import NodeAnswer, explain
from agent.core.policy.reconcile import why_no_restart


@dataclass(frozen=True, kw_only=True)
class LocalHierarchy:
    """A snapshot of the state of one hierarchy on this node."""

    spec: Hierarchy
    phase: Phase
    held: bool  # whether an operator keeps the hierarchy out of service
    since: Instant  # the time at which its goal (up or down) last changed
    in_service: bool = False  # whether it has finished starting and at least one resource is active
    all_active: bool = False
    has_stopped_resource: bool = False  # whether an operator has stopped an individual resource
    is_leaving: bool = False
    failure: str = ""  # the failed resource and the cause, or ""


class ClusterView:
    """A read-only view of the cluster's state as this node currently knows it."""

    def __init__(self, node: Node, peer_info: Callable[[], Mapping[NodeId, PeerInfo]]) -> None:
        self._node, self._peer_info = node, peer_info

    @property
    def _parts(self) -> NodeContext:
        return self._node.parts

    def peer_status(self, node: NodeId) -> PeerStanding | None:
        """Return the liveness status of the peer `node`, or None if `node` is this node."""
        return self._parts.standing_of(node)

    def alive_peers(self) -> list[NodeId]:
        """Return the peers from which this node currently receives heartbeats."""
        return [peer for peer in self._parts.state.peers if self.peer_status(peer) is PeerStanding.ALIVE]

    def peer_info(self) -> Mapping[NodeId, PeerInfo]:
        """Return the agent version and configuration digest of each peer that has sent a heartbeat."""
        return self._peer_info()

    def protocol_version(self, peer: NodeId) -> int:
        """Return the last known protocol version of `peer`, even if the peer is down."""
        return self._parts.state.peers[peer].vocabulary

    def has_majority(self, at: Instant) -> bool:
        """Return whether this node has quorum, so that the unreachable nodes cannot form a majority."""
        return self._parts.has_majority(at)

    def register(self, name: HierarchyId) -> Register | None:
        """Return the ownership record of a hierarchy, or None if the hierarchy is not configured."""
        return self._parts.authority.register(name) if name in self._parts.machines else None

    def owner_of(self, name: HierarchyId) -> NodeId | None:
        """Return the node that owns a hierarchy, or None if it has no owner or is not configured."""
        register = self.register(name)
        return None if register is None else register.owner

    def phase_on(self, node: NodeId, name: HierarchyId) -> Phase | None:
        """Return the phase of a hierarchy on `node`, or None if that node is not alive or reports none."""
        status = self.peer_status(node)
        if status is None:
            return self._parts.machines[name].phase
        report = self._parts.reported(node, name) if status is PeerStanding.ALIVE else None
        return None if report is None else report.phase

    def running_hierarchies(self) -> frozenset[HierarchyId]:
        """Return the hierarchies that are in service on this node or on a live peer."""
        nodes = [self._parts.state.me, *self.alive_peers()]
        return frozenset(
            name
            for name in self._parts.machines
            if any(self.phase_on(node, name) is Phase.RUNNING for node in nodes)
        )

    def local_hierarchies(self) -> dict[HierarchyId, LocalHierarchy]:
        """Return the state of every configured hierarchy on this node."""
        return {
            name: LocalHierarchy(
                spec=machine.spec,
                phase=machine.phase,
                held=self._parts.authority.register(name).held,
                since=machine.life.goal_since,
                in_service=machine.life.arrived and machine.some_active,
                all_active=machine.all_active,
                has_stopped_resource=any(resource.stopped for resource in machine.life.resources.values()),
                is_leaving=machine.life.leaving is not None,
                failure="" if (failure := machine.life.trouble) is None else f"{failure.tag}: {failure.why}",
            )
            for name, machine in self._parts.machines.items()
        }

    def node_maintenance(self, node: NodeId) -> Maintenance | None:
        """Return the maintenance record of a node, or None if the node is not in maintenance."""
        return maintenance.of_node(self._parts.state, node)

    def hierarchy_maintenance(self, name: HierarchyId) -> Maintenance | None:
        """Return the maintenance record of a hierarchy, or None if the hierarchy is not in maintenance."""
        return maintenance.of_hierarchy(self._parts.state, name)

    def pending_confirmations(self) -> dict[HierarchyId, preconditions.OpenConfirmation]:
        """Return the takeovers by this node that wait for an operator's confirmation."""
        return {
            name: confirmation._replace(asked=copy(confirmation.asked))
            for name, machine in self._parts.machines.items()
            if machine.life.candidacy.waits_for is Reason.CONFIRMING
            and (confirmation := preconditions.question(self._parts, name)) is not None
            and confirmation.asked.answer is None
        }

    def explain(self, name: HierarchyId, at: Instant) -> NodeAnswer | None:
        """Return why this node does or does not run a hierarchy, or None if it is not configured."""
        return explain(self._parts, name, at) if name in self._parts.machines else None

    def restart_blocker(self, name: HierarchyId, at: Instant) -> str | None:
        """Return the reason why a hierarchy cannot be restarted on this node now, or None if it can."""
        return why_no_restart(self._parts, name, at) or None

    def switchover_target(self, name: HierarchyId, at: Instant) -> NodeId | None:
        """Return the node that would take a hierarchy over from this node, or None if no node is eligible."""
        return next_node(self._parts, name, at)

    def encoded_state(self) -> msgspec.Raw:
        """Return the core's complete state as JSON."""
        return msgspec.Raw(msgspec.json.encode(self._parts.state))
