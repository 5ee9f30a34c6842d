"""Invariant checks that run when a simulation ends.

Invariants:
- (a) Replaying an agent's events from its start yields the same effects and the same state. The replay uses a
  new `Node` for every step, which shows that the node's caches do not affect its decisions.
- (b) Every operator command was answered in time, unless its agent has exited.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.core.admin import routing
from agent.core.effects import Effect
from agent.core.events import Event
from agent.core.node import Node
from tests.simulated.machine import Agent, Machine
from tests.simulated.rule import Rule
from tests.simulated.violation import Violation

if TYPE_CHECKING:
    from tests.simulated.world import World


class AtTheEnd(Rule):
    """A checker that records every step of every agent, to verify determinism and command replies at the
    end.
    """

    def __init__(self, world: World) -> None:
        self._world, self._agents = world, list[Agent]()

    def stepped(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Append the event and its effects to the agent's history."""
        if not agent.life:
            self._agents.append(agent)
        agent.life.append((event, effects))

    def ended(self) -> None:
        """Replay every agent's history, and check that every operator command received a reply."""
        for recorded in self._agents:
            _live_again(recorded)
        alive = {machine.agent for machine in self._world.machines.values()}
        timeout_ms = routing.FORWARD_LIMIT_MS + 2 * self._world.cluster.heartbeat.interval_ms
        for request, (at, agent) in self._world.asked.items():
            if request not in self._world.answers and agent in alive and self._world.now > at + timeout_ms:
                raise Violation(f"(b) command {request}, sent at {at} ms, was never answered")


def _live_again(agent: Agent) -> None:
    replayed = agent.begin()
    for event, effects in agent.life:
        replayed = Node(replayed.state)
        if replayed.step(event) != effects:
            raise Violation(f"(a) the replay of {replayed.state.me} yields different effects for {event}")
    if replayed.state != agent.node.state:
        raise Violation(f"(a) the replay of {replayed.state.me} ends in a different state")
