"""Tests that the invariants hold when a node batches action results and decides only after the last one."""

from dataclasses import replace

import pytest

from agent.core.events import ActionFinished, Event
from tests.simulated.machine import Agent, Machine
from tests.simulated.world import World
from tests.simulation import faults, options, run


def test_deferred_decisions_after_action_results_violate_no_invariant(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This is harsher than in a real agent, because the other actions are still running and may finish
    late.
    """
    step = World.step

    def with_more(world: World, machine: Machine, agent: Agent, event: Event) -> None:
        if (
            isinstance(event, ActionFinished)
            and agent.actions
            and event.at < agent.node.context.deadlines.next_at
        ):
            event = replace(event, more=True)
            world.counts["ends with more"] += 1
        step(world, machine, agent, event)

    monkeypatch.setattr(World, "step", with_more)
    worlds = [run.simulate(chosen, faults.generate(chosen)) for chosen in map(options.generate, range(4, 11))]
    assert sum(world.counts["ends with more"] for world in worlds)
