"""Schedules made by hand for the rules of `agent.core.policy.reachability`: a service has to stay where it
is, and does.
"""

from __future__ import annotations

from agent.core.events import ReachFound
from agent.core.ids import NodeId
from agent.core.messages import Reach
from agent.core.policy.reachability import CALM_MS
from tests.simulation import options as options_of
from tests.simulation.backs import TARGETS, Backs
from tests.simulation.directed import CANDIDATE, GRANT_MS, INTERVAL_MS, OWNER, SERVICE, Scene, Schedule

SCALE = 10  # of `directed`'s times
CALM = SCALE * CALM_MS


class Counting(Scene):
    """Both nodes reach all targets."""

    def __init__(self) -> None:
        super().__init__()
        self.rules.append(Backs(self))
        self.count(OWNER, TARGETS)
        self.count(CANDIDATE, TARGETS)
        self.run(2 * CALM)

    def count(self, node: NodeId, reached: int | None) -> None:
        """What its kits say from now on."""
        machine = self.machines[node]
        assert machine.agent is not None, node
        found = Reach(reached=reached, asked=TARGETS, mark="") if reached is not None else None
        self.step(machine, machine.agent, ReachFound(machine.clock(self.now), SERVICE, found))


def a_target_dies() -> Scene:
    """One node notices it after the other."""
    scene = Counting()
    scene.count(OWNER, TARGETS - 1)
    scene.run(GRANT_MS // 2)
    scene.count(CANDIDATE, TARGETS - 1)
    scene.run(2 * CALM)
    return scene


def a_way_fails_now_and_then() -> Scene:
    """Never for long."""
    scene = Counting()
    for _ in range(4):
        scene.count(OWNER, 0)
        scene.run(2 * INTERVAL_MS)
        scene.count(OWNER, TARGETS)
        scene.run(CALM - 2 * INTERVAL_MS)
    return scene


def an_owner_cant_tell() -> Scene:
    """Its kits don't answer."""
    scene = Counting()
    scene.count(OWNER, None)
    scene.run(2 * CALM)
    return scene


def one_way_fails_after_the_other() -> Scene:
    """Always that of the node that has it."""
    scene = Counting()
    for turn in range(4):
        dead, well = (OWNER, CANDIDATE) if turn % 2 == 0 else (CANDIDATE, OWNER)
        scene.count(well, TARGETS)
        scene.count(dead, 0)
        scene.run(2 * CALM)
    return scene


def _in_its_times(schedule: Schedule) -> Schedule:
    def lived() -> Scene:
        with options_of.scaled(SCALE):
            return schedule()

    lived.__name__ = schedule.__name__
    return lived


SCHEDULES: dict[str, Schedule] = {
    "a_moments_lead_is_enough": _in_its_times(a_target_dies),
    "a_break_is_none": _in_its_times(a_way_fails_now_and_then),
    "what_isnt_known_is_nothing": _in_its_times(an_owner_cant_tell),
    "it_comes_back_at_once": _in_its_times(one_way_fails_after_the_other),
}
