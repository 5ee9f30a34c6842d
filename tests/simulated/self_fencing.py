"""Simulated self-fence timers (guardian process or watchdog device), which reset a host if its agent cannot.

After every step, the agent passes its self-fence deadline to the timer. If the lease is not renewed, the
deadline stops advancing and the timer expires.

The guardian fires exactly at the deadline by the host's clock, or when a suspended host resumes. The watchdog
counts from its last keepalive. It has two possible timeouts, and the agent selects the longer one that
expires before the deadline. The agent sends a last keepalive just before the shorter timeout would no longer
fit. The watchdog does not count while the host is suspended.
"""

from typing import TYPE_CHECKING

from agent.core.events import SelfFenceTimersReady
from agent.core.ids import FOREVER, Instant
from tests.simulated.machine import Agent, Machine

if TYPE_CHECKING:
    from tests.simulated.world import World


class SelfFenceTimers:
    """The guardians or watchdogs of all simulated hosts."""

    def __init__(self, world: World) -> None:
        self._world = world
        grant_ms = world.grant_ms
        # The twentieth of `dead_after` that is left out allows for the latency of a lease renewal.
        longest_ms = grant_ms * 19 // 20 + world.cluster.takeover_margin_ms
        self._watchdog_timeouts_ms = (longest_ms, longest_ms // 2)

    def ready_event(self, machine: Machine) -> SelfFenceTimersReady:
        """Return the event that reports the state of the self-fence timer to a starting agent."""
        at, unattended = machine.clock(self._world.now), machine.left_running
        if self._world.setting.guarded:
            return SelfFenceTimersReady(at, machine.self_fence_at is not None, unattended)
        return SelfFenceTimersReady(at, True, unattended, self._watchdog_timeouts_ms[-1])

    def update_deadline(self, machine: Machine, agent: Agent) -> None:
        """Arm, extend or disarm the host's self-fence timer from the core's deadline. Call this after a
        step.
        """
        deadline, world = agent.node.context.self_fence_deadline(), self._world
        if deadline == FOREVER:
            if agent.node.state.quorum.learning is None or not world.setting.guarded:
                machine.self_fence_at = None  # An agent that has lost its state never disarms the guardian.
        elif world.setting.guarded:
            if deadline > machine.clock(world.now):
                self._arm(machine, machine.simulation_time(deadline))
        else:
            left_ms = deadline - machine.clock(world.now)
            timeout_ms = next((ms for ms in self._watchdog_timeouts_ms if ms <= left_ms), None)
            if timeout_ms is not None:
                self._arm(machine, world.now + timeout_ms)
            wait_ms = left_ms - self._watchdog_timeouts_ms[-1] - world.grant_ms // 40
            if 0 < wait_ms < 2 * world.cluster.heartbeat.interval_ms:
                world.deliver_to(machine, agent, wait_ms, self._feed_last, machine, agent, deadline)

    def _feed_last(self, machine: Machine, agent: Agent, deadline: Instant) -> None:
        """Send the last keepalive to the watchdog, unless the self-fence deadline has changed in the
        meantime.
        """
        timeout_ms = self._watchdog_timeouts_ms[-1]
        if (
            agent.node.context.self_fence_deadline() == deadline
            and machine.clock(self._world.now) + timeout_ms <= deadline
        ):
            self._arm(machine, self._world.now + timeout_ms)

    def on_suspend(self, machine: Machine, ms: int) -> None:
        """Postpone the watchdog by `ms`, because a watchdog does not count while its host is suspended."""
        if machine.self_fence_at is not None and not self._world.setting.guarded:
            machine.self_fence_at += ms

    def _arm(self, machine: Machine, expires_at: int) -> None:
        armed, machine.self_fence_at, machine.suspend_unnoticed = (
            machine.self_fence_at is not None,
            expires_at,
            False,
        )
        if not armed or not machine.expiry_check_scheduled:
            machine.expiry_check_scheduled = True
            self._world.at(expires_at, self._check_expiry, machine, machine.boots)

    def _check_expiry(self, machine: Machine, boots: int) -> None:
        """Reset the host if its self-fence timer has expired, and otherwise schedule the next check.

        One such check is in the event queue for as long as the timer is armed.
        """
        if machine.boots != boots or not machine.powered:
            return
        due = max(machine.self_fence_at, machine.asleep_until) if machine.self_fence_at is not None else None
        if due is not None and due <= self._world.now:
            self._world.reset_host(machine, "the guardian" if self._world.setting.guarded else "the watchdog")
        elif due is not None:
            self._world.at(due, self._check_expiry, machine, boots)
        else:
            machine.expiry_check_scheduled = False
