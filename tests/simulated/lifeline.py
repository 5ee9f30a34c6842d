"""What makes a machine harmless when its agent can't: a guardian process, or a watchdog device.

Either is told, after every step of the agent, by when what runs there must have ended; where authority isn't
renewed it is told nothing, and what it was told runs out. A guardian acts at that very moment by the
machine's clock, or when a suspended machine wakes. A watchdog counts from when it was last fed, one of two
times, the longer one that ends in time; it is fed once more when the shorter one only just does, and stands
still with a suspended machine.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.core.events import LifelineReady
from agent.core.ids import FOREVER, Instant
from agent.core.protocol_version import FIRST
from tests.simulated.machine import Agent, Machine

if TYPE_CHECKING:
    from tests.simulated.world import World


class Lifeline:
    """Of every machine."""

    def __init__(self, world: World) -> None:
        self._world = world
        grant_ms = world.grant_ms
        longest_ms = grant_ms * 19 // 20 + world.cluster.takeover_margin_ms  # less than G for a renewal's way
        self._takes_ms = (longest_ms, longest_ms // 2)

    def ready(self, machine: Machine, speaks: int) -> LifelineReady:
        """What an agent finds that starts; an older one knows of no note."""
        at, left = machine.clock(self._world.now), machine.left_running if speaks > FIRST else ()
        if self._world.setting.guarded:
            return LifelineReady(at, machine.bites_at is not None, left)
        return LifelineReady(at, True, left, self._takes_ms[-1])

    def told(self, machine: Machine, agent: Agent) -> None:
        """After a step."""
        by, world = agent.node.parts.harmless_by(), self._world
        if by == FOREVER:
            if agent.node.state.quorum.learning is None or not world.setting.guarded:
                machine.bites_at = None  # an agent whose state is lost calls off no guardian
        elif world.setting.guarded:
            if by > machine.clock(world.now):
                self._set(machine, machine.when(by))
        else:
            left_ms = by - machine.clock(world.now)
            takes_ms = next((ms for ms in self._takes_ms if ms <= left_ms), None)
            if takes_ms is not None:
                self._set(machine, world.now + takes_ms)
            wait_ms = left_ms - self._takes_ms[-1] - world.grant_ms // 40
            if 0 < wait_ms < 2 * world.cluster.heartbeat.interval_ms:
                world.deliver_to(machine, agent, wait_ms, self._feed_last, machine, agent, by)

    def _feed_last(self, machine: Machine, agent: Agent, by: Instant) -> None:
        """Unless its agent was told something else since."""
        takes_ms = self._takes_ms[-1]
        if agent.node.parts.harmless_by() == by and machine.clock(self._world.now) + takes_ms <= by:
            self._set(machine, self._world.now + takes_ms)

    def slept(self, machine: Machine, ms: int) -> None:
        """A watchdog stands still while the machine does."""
        if machine.bites_at is not None and not self._world.setting.guarded:
            machine.bites_at += ms

    def _set(self, machine: Machine, bites_at: int) -> None:
        armed, machine.bites_at, machine.unaware = machine.bites_at is not None, bites_at, False
        if not armed or not machine.watched:
            machine.watched = True
            self._world.at(bites_at, self._look, machine, machine.boots)

    def _look(self, machine: Machine, boots: int) -> None:
        """Is it due? One look at a time is on the agenda while it is armed."""
        if machine.boots != boots or not machine.powered:
            return
        due = max(machine.bites_at, machine.asleep_until) if machine.bites_at is not None else None
        if due is not None and due <= self._world.now:
            self._world.die(machine, "the guardian" if self._world.setting.guarded else "the watchdog")
        elif due is not None:
            self._world.at(due, self._look, machine, boots)
        else:
            machine.watched = False
