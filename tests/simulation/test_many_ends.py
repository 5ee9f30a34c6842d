"""Where many actions end at once a node decides after the last one: every promise holds all the same."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.core.events import ActionFinished, Event
from tests.simulated.machine import Agent, Machine
from tests.simulated.world import World
from tests.simulation import faults, options, run


def test_a_node_may_decide_later_what_follows_from_an_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """Harder than an agent has it: the others have only begun, and needn't end soon."""
    step = World.step

    def with_more(world: World, machine: Machine, agent: Agent, event: Event) -> None:
        if (
            isinstance(event, ActionFinished)
            and agent.actions
            and event.at < agent.node.parts.deadlines.next_at
        ):
            event = replace(event, more=True)
            world.counts["ends with more"] += 1
        step(world, machine, agent, event)

    monkeypatch.setattr(World, "step", with_more)
    worlds = [run.live(chosen, faults.draw(chosen)) for chosen in map(options.draw, range(4, 11))]
    assert sum(world.counts["ends with more"] for world in worlds)
