"""Invariant checks that run when a simulation ends.

Invariants:
- (a) Replaying an agent's events from its start yields the same effects and the same state. The replay uses a
  new `Node` for every step, which evaluates every hierarchy. Incremental reconciliation and the node's
  caches therefore affect no decision.
- (b) Every operator command was answered in time, unless its agent has exited.
"""

from typing import TYPE_CHECKING

from agent.core.admin import routing
from agent.core.effects import Effect
from agent.core.events import Event, HeartbeatHeard, Tick
from agent.core.node import Node
from tests.simulated.machine import Agent, Machine
from tests.simulated.rule import Checker
from tests.simulated.violation import ViolationError

if TYPE_CHECKING:
    from tests.simulated.world import World

# If this is false, the replay keeps its node for a heartbeat or a tick that had no effects, unless the next
# step had some or there is none. Four of five steps are of that kind, and a decision that such a step has
# wrongly skipped is usually still due at the last of them.
REBUILD_IDLE_STEPS = True


class FinalChecker(Checker):
    """A checker that records every step of every agent, to verify determinism and command replies at the
    end.
    """

    def __init__(self, world: World) -> None:
        self._world, self._agents = world, list[Agent]()

    def on_step(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Append the event and its effects to the agent's history."""
        if not agent.history:
            self._agents.append(agent)
        agent.history.append((event, effects))

    def on_end(self) -> None:
        """Replay every agent's history, and check that every operator command received a reply."""
        for recorded in self._agents:
            _replay_agent(recorded)
        alive = {machine.agent for machine in self._world.machines.values()}
        timeout_ms = routing.FORWARD_TIMEOUT_MS + 2 * self._world.cluster.heartbeat.interval_ms
        for request, (at, agent) in self._world.sent_commands.items():
            if request not in self._world.answers and agent in alive and self._world.now > at + timeout_ms:
                raise ViolationError(f"(b) command {request}, sent at {at} ms, was never answered")


def _replay_agent(agent: Agent) -> None:
    replayed = agent.build_node()
    for index, (event, effects) in enumerate(agent.history):
        if REBUILD_IDLE_STEPS or not _is_idle_step(agent.history, index):
            replayed = Node(replayed.state)
        if (expected := replayed.step(event)) != effects:
            raise ViolationError(
                f"(a) the replay of {replayed.state.me} yields different effects for {event}:\n"
                f"{expected}\ninstead of\n{effects}"
            )
    if replayed.state != agent.node.state:
        raise ViolationError(f"(a) the replay of {replayed.state.me} ends in a different state")


def _is_idle_step(history: list[tuple[Event, list[Effect]]], index: int) -> bool:
    event, effects = history[index]
    is_next_quiet = index + 1 < len(history) and not history[index + 1][1]
    return isinstance(event, (HeartbeatHeard, Tick)) and not effects and is_next_quiet
