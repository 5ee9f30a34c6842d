"""Directed scenarios for `agent.core.policy.reachability`, in which a premature handover must not happen."""

from __future__ import annotations

from agent.core.events import ReachFound
from agent.core.ids import NodeId
from agent.core.messages import Reach
from agent.core.policy.reachability import CALM_MS
from tests.simulation import options as options_of
from tests.simulation.backs import TARGETS, Backs
from tests.simulation.directed import CANDIDATE, GRANT_MS, INTERVAL_MS, OWNER, SERVICE, Scene, Schedule

SCALE = 10  # The timeouts in `directed` are ten times those of the balanced preset.
CALM = SCALE * CALM_MS


class Counting(Scene):
    """A directed scenario with scripted reachability probes. Initially, both nodes reach all targets."""

    def __init__(self) -> None:
        super().__init__()
        self.rules.append(Backs(self))
        self.count(OWNER, TARGETS)
        self.count(CANDIDATE, TARGETS)
        self.run(2 * CALM)

    def count(self, node: NodeId, reached: int | None) -> None:
        """Report to the node's core how many targets its kits reach. None means that the result is
        unknown.
        """
        machine = self.machines[node]
        assert machine.agent is not None, node
        found = Reach(reached=reached, asked=TARGETS, mark="") if reached is not None else None
        self.step(machine, machine.agent, ReachFound(machine.clock(self.now), SERVICE, found))


def a_target_dies() -> Scene:
    """Let a target fail for both nodes, with the owner noticing it first."""
    scene = Counting()
    scene.count(OWNER, TARGETS - 1)
    scene.run(GRANT_MS // 2)
    scene.count(CANDIDATE, TARGETS - 1)
    scene.run(2 * CALM)
    return scene


def a_way_fails_now_and_then() -> Scene:
    """Let the owner lose all targets repeatedly, each time too briefly for a handover."""
    scene = Counting()
    for _ in range(4):
        scene.count(OWNER, 0)
        scene.run(2 * INTERVAL_MS)
        scene.count(OWNER, TARGETS)
        scene.run(CALM - 2 * INTERVAL_MS)
    return scene


def an_owner_cant_tell() -> Scene:
    """Make the owner's probe result unknown, as if its kits did not respond."""
    scene = Counting()
    scene.count(OWNER, None)
    scene.run(2 * CALM)
    return scene


def one_way_fails_after_the_other() -> Scene:
    """Let the two nodes lose all targets alternately, starting with the owner."""
    scene = Counting()
    for cycle in range(4):
        failing, healthy = (OWNER, CANDIDATE) if cycle % 2 == 0 else (CANDIDATE, OWNER)
        scene.count(healthy, TARGETS)
        scene.count(failing, 0)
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
