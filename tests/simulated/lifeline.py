"""Simulated self-fence timers (guardian process or watchdog device), which reset a host if its agent cannot.

After every step, the agent passes its self-fence deadline to the timer. If the lease is not renewed, the
deadline stops advancing and the timer expires.

The guardian fires exactly at the deadline by the host's clock, or when a suspended host resumes. The watchdog
counts from its last keepalive. It has two possible timeouts, and the agent selects the longer one that
expires before the deadline. The agent sends a last keepalive just before the shorter timeout would no longer
fit. The watchdog does not count while the host is suspended.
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
    """The guardians or watchdogs of all simulated hosts."""

    def __init__(self, world: World) -> None:
        self._world = world
        grant_ms = world.grant_ms
        # The twentieth of `dead_after` that is left out allows for the latency of a lease renewal.
        longest_ms = grant_ms * 19 // 20 + world.cluster.takeover_margin_ms
        self._takes_ms = (longest_ms, longest_ms // 2)

    def ready(self, machine: Machine, speaks: int) -> LifelineReady:
        """Return the event that reports the state of the self-fence timer to a starting agent.

        An agent of the first release does not read the list of unattended hierarchies that its predecessor
        saved.
        """
        at, unattended = machine.clock(self._world.now), machine.left_running if speaks > FIRST else ()
        if self._world.setting.guarded:
            return LifelineReady(at, machine.bites_at is not None, unattended)
        return LifelineReady(at, True, unattended, self._takes_ms[-1])

    def told(self, machine: Machine, agent: Agent) -> None:
        """Arm, extend or disarm the host's self-fence timer from the core's deadline. Call this after a
        step.
        """
        deadline, world = agent.node.parts.harmless_by(), self._world
        if deadline == FOREVER:
            if agent.node.state.quorum.learning is None or not world.setting.guarded:
                machine.bites_at = None  # An agent that has lost its state never disarms the guardian.
        elif world.setting.guarded:
            if deadline > machine.clock(world.now):
                self._set(machine, machine.when(deadline))
        else:
            left_ms = deadline - machine.clock(world.now)
            timeout_ms = next((ms for ms in self._takes_ms if ms <= left_ms), None)
            if timeout_ms is not None:
                self._set(machine, world.now + timeout_ms)
            wait_ms = left_ms - self._takes_ms[-1] - world.grant_ms // 40
            if 0 < wait_ms < 2 * world.cluster.heartbeat.interval_ms:
                world.deliver_to(machine, agent, wait_ms, self._feed_last, machine, agent, deadline)

    def _feed_last(self, machine: Machine, agent: Agent, by: Instant) -> None:
        """Send the last keepalive to the watchdog, unless the self-fence deadline has changed in the
        meantime.
        """
        timeout_ms = self._takes_ms[-1]
        if agent.node.parts.harmless_by() == by and machine.clock(self._world.now) + timeout_ms <= by:
            self._set(machine, self._world.now + timeout_ms)

    def slept(self, machine: Machine, ms: int) -> None:
        """Postpone the watchdog by `ms`, because a watchdog does not count while its host is suspended."""
        if machine.bites_at is not None and not self._world.setting.guarded:
            machine.bites_at += ms

    def _set(self, machine: Machine, bites_at: int) -> None:
        armed, machine.bites_at, machine.unaware = machine.bites_at is not None, bites_at, False
        if not armed or not machine.watched:
            machine.watched = True
            self._world.at(bites_at, self._look, machine, machine.boots)

    def _look(self, machine: Machine, boots: int) -> None:
        """Reset the host if its self-fence timer has expired, and otherwise schedule the next check.

        One such check is in the event queue for as long as the timer is armed.
        """
        if machine.boots != boots or not machine.powered:
            return
        due = max(machine.bites_at, machine.asleep_until) if machine.bites_at is not None else None
        if due is not None and due <= self._world.now:
            self._world.die(machine, "the guardian" if self._world.setting.guarded else "the watchdog")
        elif due is not None:
            self._world.at(due, self._look, machine, boots)
        else:
            machine.watched = False
