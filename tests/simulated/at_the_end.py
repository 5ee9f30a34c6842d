"""What is looked at when a world is over.

(a) An agent's life, run again from its beginning, is the same; whatever a node keeps beside its state, to
    be quick, changes nothing;
(b) every command was answered, in time.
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
    """Keeps every step of every life."""

    def __init__(self, world: World) -> None:
        self._world, self._agents = world, list[Agent]()

    def stepped(self, machine: Machine, agent: Agent, event: Event, effects: list[Effect]) -> None:
        """Write it down."""
        if not agent.life:
            self._agents.append(agent)
        agent.life.append((event, effects))

    def ended(self) -> None:
        """See the top of this file."""
        for each in self._agents:
            _live_again(each)
        alive = {each.agent for each in self._world.machines.values()}
        in_time_ms = routing.FORWARD_LIMIT_MS + 2 * self._world.cluster.heartbeat.interval_ms
        for request, (at, agent) in self._world.asked.items():
            if request not in self._world.answers and agent in alive and self._world.now > at + in_time_ms:
                raise Violation(f"(b) {request} of {at} was never answered")


def _live_again(agent: Agent) -> None:
    twin = agent.begin()
    for event, effects in agent.life:
        twin = Node(twin.state)
        if twin.step(event) != effects:
            raise Violation(f"(a) {twin.state.me} would do something else about {event}")
    if twin.state != agent.node.state:
        raise Violation(f"(a) {twin.state.me} would come to another state")
