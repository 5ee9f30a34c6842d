"""The interface to the running agent that every service may use.

Capabilities that can do harm, such as activating a configuration, stopping the agent or fencing this node,
are not in the context. The composition root passes each of them only to the service that needs it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol

from agent.comm.rpc import PeerRpc
from agent.config.model import Config
from agent.core.effects import Answer, Kind, Severity
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import Command
from agent.core.phrases import Text
from agent.core.protocol_version import CURRENT_VERSION
from agent.runtime.operations.gate import OperationGate
from agent.runtime.planned_moves import CheckPeer, CheckTarget, PlannedMoves
from agent.runtime.stop_obstacles import Obstacle, find_none
from agent.runtime.view import ClusterView
from agent.system.clock import Clock
from agent.system.condition_view import ConditionView
from agent.system.conditions import Conditions, condition_view
from recovery_kits.sdk.bystanders import Bystander

Emit = Callable[[Kind, Severity, Text], None]


class Submit(Protocol):
    """Passes an operator command to the core, which validates it and responds within its own timeout."""

    def __call__(self, command: Command, user: str = "", /) -> Coroutine[Any, Any, Answer]:
        """Submit `command` on behalf of `user`, and return the core's response."""


@dataclass(frozen=True, kw_only=True)
class ServiceContext:
    """The identity, configuration, clock, peer RPC and cluster state that an agent gives its services."""

    me: NodeId
    state_dir: Path
    clock: Clock
    rpc: PeerRpc
    cluster: ClusterView
    emit: Emit  # adds a notice to this node's event log
    conditions: Conditions  # the lasting faults of this node
    submit: Submit
    get_config: Callable[[], Config]
    # Returns the reason not to move a hierarchy to a node (None: its successor), or ""; see `move_targets`.
    check_target: CheckTarget
    # Describes the throttling or the outage of AWS that would stall a start on a target, or returns "".
    check_outage: CheckPeer = lambda _name, _node: asyncio.sleep(0, "")
    # Returns the findings on a target that postpone a switchback, or "".
    check_findings: CheckPeer = lambda _name, _node: asyncio.sleep(0, "")
    # Returns the obstacles to stopping hierarchies of one owner together; see `stop_obstacles`.
    find_obstacles: Callable[[Sequence[HierarchyId]], Awaitable[list[Obstacle]]] = find_none
    # Returns whether a client path of a hierarchy that has worked before still lacks a result.
    awaits_client_path: Callable[[HierarchyId], bool] = lambda _name: False
    # Clears the failed trials of a hierarchy, and returns the nodes that had one; see `service_records`.
    clear_trials: Callable[[HierarchyId], Awaitable[list[NodeId]]] = lambda _name: asyncio.sleep(0, [])
    # Keeps a forced move to a node from being reversed, and returns the reason why that has failed, or "".
    waive_return: Callable[[HierarchyId, NodeId], Awaitable[str]] = lambda _name, _node: asyncio.sleep(0, "")
    # Set while a scheduled AWS event leaves no time to wait for the target of a move.
    host_event_due: asyncio.Event = field(default_factory=asyncio.Event)
    operations: OperationGate | None = None  # Every agent has one.
    # Returns the other processes that the stop of a hierarchy will terminate; see `bystanders`.
    find_bystanders: Callable[[HierarchyId], Awaitable[list[Bystander]]] = lambda _name: asyncio.sleep(0, [])

    @property
    def config(self) -> Config:
        """Return the active configuration, which may change at any `await`."""
        return self.get_config()

    @cached_property
    def moves(self) -> PlannedMoves:
        """Return the checks before a planned move. A service uses these, and not the fields behind them."""
        return PlannedMoves(
            me=self.me,
            cluster=self.cluster,
            list_hierarchies=lambda: self.config.cluster.hierarchies,
            operations=self.operations,
            search_owner=self.find_obstacles,
            check_target=self.check_target,
            check_outage=self.check_outage,
            check_findings=self.check_findings,
        )

    def local_conditions(self) -> list[ConditionView]:
        """Return the active conditions of this node's services, kits and core."""
        return [
            condition_view(found, self.me)
            for found in (*self.conditions.active(), *self.cluster.conditions())
        ]

    async def check_change(self, config: Config) -> str:
        """Return the reason why a guided operation forbids a change to `config`, or ""."""
        return await self.operations.check_change(config) if self.operations else ""

    @property
    def protocol_version(self) -> int:
        """Return the lowest last known protocol version among the voters."""
        return min(map(self.cluster.protocol_version, self.peers), default=CURRENT_VERSION)

    @property
    def peers(self) -> list[NodeId]:
        """Return the other configured voters, whether or not they are reachable."""
        return [node for node in self.config.cluster.nodes if node != self.me]
