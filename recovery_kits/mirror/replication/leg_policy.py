"""The pure decision logic for a target's leg: maps the leg's observed state to the next step, without I/O.

Invariants:
- A leg is detached only after the voters have agreed that its replica is not in sync. Until then, writes
  wait.
- A resync also starts only after that agreement, because the leg holds a mix of old and new data meanwhile.
- A leg that is being resynced provides no redundancy yet, so it may block writes for only half of
  `dead_after`. With a shorter timeout, a little packet loss would restart a full resync over and over.
- A replica is in the in-sync set only while md reports its leg as in sync.
"""

from dataclasses import dataclass
from enum import Enum

from agent.core.ids import Instant, later
from recovery_kits.mirror.md.sysfs import MemberState


class MemberStatus(Enum):
    """The status of a leg as a member of the md array."""

    ABSENT = "absent"
    COPYING = "copying"
    IN_SYNC = "in-sync"
    FAULTY = "faulty"


def member_status(state: MemberState | None) -> MemberStatus:
    """Classify md's state of an array member. None means that the leg is not in the array."""
    if state is None:
        return MemberStatus.ABSENT
    if state.faulty or state.bad_blocks:  # A write to the leg failed, so the replica is incomplete.
        return MemberStatus.FAULTY
    return MemberStatus.IN_SYNC if state.in_sync else MemberStatus.COPYING


class AgreedStatus(Enum):
    """The voters' agreement on whether a replica is in sync, and may therefore be used by a future owner."""

    NO = "no"  # The voters have agreed that the replica is not in sync.
    UNKNOWN = "unknown"  # There is no agreement yet, so a future owner might use the replica.
    YES = "yes"  # The voters have agreed that the replica is in sync.


class LegStep(Enum):
    """The next action that the source takes for a target's leg."""

    REST = "rest"  # Do nothing for now.
    EXCLUDE = "exclude"  # Ask the voters to remove the replica from the in-sync set.
    INCLUDE = "include"  # Ask the voters to add the replica to the in-sync set.
    DETACH = "detach"  # Fail the leg, disconnect its NBD device and remove the leg from the array.
    ATTACH = "attach"  # Connect the leg, add it to the array and resync it.
    RECONNECT = "reconnect"  # Replace the dead connection of the leg's NBD device.


@dataclass(frozen=True, kw_only=True)
class LegFacts:
    """The observed state of a target's leg, from which `decide` chooses the next step."""

    member: MemberStatus
    agreed_status: AgreedStatus
    connected: bool  # The leg has an NBD device.
    link_dead: bool  # The kernel has lost the device's connection.
    stalled_ms: int  # How long requests have stalled or the connection has been dead, or 0 if healthy.
    slow: bool  # The target is slow, and the mirror is configured to drop slow targets.
    paused: bool  # An operator has paused replication to this target.
    must_reattach: bool  # The leg must be detached and attached again.
    may_try: bool  # The backoff after the last failed attempt has elapsed.
    going_down: bool = False  # The target's host is shutting down, so a dead connection will not recover.


def stall_timeout_ms(member: MemberStatus, dead_after_ms: int) -> int:
    """Return how long a leg may block writes: `dead_after_ms` if in sync, otherwise half as long."""
    return dead_after_ms if member is MemberStatus.IN_SYNC else dead_after_ms // 2


def decide(facts: LegFacts, dead_after_ms: int) -> LegStep:
    """Return the next step for a target's leg, which may block writes for at most `dead_after_ms`."""
    if facts.member is MemberStatus.ABSENT:
        return _decide_absent(facts)
    unwanted = facts.paused or facts.must_reattach or facts.slow
    is_hung = facts.stalled_ms >= stall_timeout_ms(facts.member, dead_after_ms)
    is_gone = facts.going_down and facts.link_dead
    if unwanted or facts.member is MemberStatus.FAULTY or is_hung or is_gone:
        return LegStep.DETACH if facts.agreed_status is AgreedStatus.NO else LegStep.EXCLUDE
    if facts.stalled_ms > 0:
        return LegStep.RECONNECT if facts.link_dead and facts.may_try else LegStep.REST
    if facts.member is MemberStatus.COPYING:
        return LegStep.REST if facts.agreed_status is AgreedStatus.NO else LegStep.EXCLUDE
    return LegStep.REST if facts.agreed_status is AgreedStatus.YES else LegStep.INCLUDE


def _decide_absent(facts: LegFacts) -> LegStep:
    if facts.agreed_status is not AgreedStatus.NO:
        return LegStep.EXCLUDE
    if facts.connected:
        return LegStep.DETACH
    return LegStep.ATTACH if facts.may_try and not facts.paused else LegStep.REST


class Backoff:
    """A retry timer whose delay grows with each consecutive failure."""

    def __init__(self, *delays_ms: int) -> None:
        """Use `delays_ms` as the delays after consecutive failures. The last delay repeats indefinitely."""
        self._delays_ms = delays_ms
        self._failures = 0
        self._retry_at = Instant(0)

    def may_try(self, now: Instant) -> bool:
        """Return whether the current backoff delay has elapsed."""
        return now >= self._retry_at

    def record_failure(self, now: Instant) -> None:
        """Record a failed attempt and start the next backoff delay."""
        delay_ms = self._delays_ms[min(self._failures, len(self._delays_ms) - 1)]
        self._failures, self._retry_at = self._failures + 1, Instant(now + delay_ms)

    def defer(self, until: Instant) -> None:
        """Forbid the next attempt before the time `until`."""
        self._retry_at = until

    def reset(self) -> None:
        """Clear the failure count and allow an immediate attempt."""
        self._failures, self._retry_at = 0, Instant(0)


class SlowQuarantine:
    """Keeps a leg that was dropped as too slow out of the array, until a probe is fast or the time is up.

    A target that is slow only under load passes the probe, and every attach then slows the application down
    again. A leg that relapses soon after its return therefore stays out for the whole duration.
    """

    DURATION_MS, FIRST_PROBE_MS = 300_000, 30_000

    def __init__(self) -> None:
        self._ends_at: Instant | None = None  # None once the leg is in sync again.
        self._relapse_until = Instant(0)

    def start(self, now: Instant) -> int:
        """Start the quarantine, and return the delay in milliseconds before the leg may be probed."""
        self._ends_at = later(now, self.DURATION_MS)
        return self.DURATION_MS if now < self._relapse_until else self.FIRST_PROBE_MS

    def is_active(self, now: Instant) -> bool:
        """Return whether the leg may be attached only after a fast probe."""
        return self._ends_at is not None and now < self._ends_at

    def record_resync(self, now: Instant) -> None:
        """Record that the leg is in sync again, which ends any quarantine."""
        if self._ends_at is not None:
            self._ends_at, self._relapse_until = None, later(now, self.DURATION_MS)
