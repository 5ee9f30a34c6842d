"""The interface to the running agent that every service may use.

Capabilities that can do harm, such as activating a configuration, stopping the agent or fencing this node,
are not in the context, and neither are the checks before a move. The composition root passes each of them
only to the service that needs it.
"""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from agent.api.reports.condition_view import ConditionView
from agent.comm.rpc import PeerRpc
from agent.config.model import Config
from agent.core.effects import Answer, Kind, Severity
from agent.core.ids import NodeId
from agent.core.messages import Command
from agent.core.protocol_version import CURRENT_VERSION
from agent.core.text.phrases import Text
from agent.notify.conditions import Conditions, condition_view
from agent.runtime.view import ClusterView
from agent.system.clock import Clock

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

    @property
    def config(self) -> Config:
        """Return the active configuration, which may change at any `await`."""
        return self.get_config()

    def local_conditions(self) -> list[ConditionView]:
        """Return the active conditions of this node's services, kits and core."""
        return [
            condition_view(found, self.me)
            for found in (*self.conditions.active(), *self.cluster.conditions())
        ]

    @property
    def protocol_version(self) -> int:
        """Return the lowest last known protocol version among the voters."""
        return min(map(self.cluster.protocol_version, self.peers), default=CURRENT_VERSION)

    @property
    def peers(self) -> list[NodeId]:
        """Return the other configured voters, whether or not they are reachable."""
        return [node for node in self.config.cluster.nodes if node != self.me]
