"""Tests that the fast path of `Node.step`, which skips reconciliation in most steps, changes no decision.

`FinalChecker` replays each agent of a run with random faults. It builds a new `Node` before every step, which
has no caches and therefore always takes the full path.
"""

from collections import Counter

import pytest

from agent.core.effects import Effect
from agent.core.events import HeartbeatHeard, Tick
from agent.core.ids import Instant
from agent.core.node import Node
from tests.simulated.world import ALL_CHECKERS
from tests.simulation import faults, options, run


@pytest.mark.parametrize("seed", [0, 3, 11])
def test_fast_path_handles_most_steps_and_matches_full_step(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    decide, whole = Node._reconcile, Counter[int]()

    def counted(node: Node, at: Instant) -> list[Effect]:
        whole[id(node)] += 1
        return decide(node, at)

    monkeypatch.setattr(Node, "_reconcile", counted)
    chosen = options.generate(seed, scale=100)
    world = run.simulate(chosen, faults.generate(chosen), ALL_CHECKERS)
    agents = [each.agent for each in world.machines.values() if each.agent is not None]
    events = [event for each in agents for event, _ in each.history]
    cut_short = len(events) - sum(whole[id(each.node)] for each in agents)
    assert cut_short > sum(isinstance(event, (Tick, HeartbeatHeard)) for event in events) / 2
