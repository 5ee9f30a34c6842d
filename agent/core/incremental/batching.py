"""The rule by which the runtime and the simulator group events into batches (group commit).

A report, a disk write and the self-fence deadline cover all hierarchies, so the cost of a step grows with the
cluster. Results and votes that closely follow a step therefore wait for a window that grows likewise, and
then share one step.

Invariants:
- An event waits before the core has seen it, which is the same as a slower disk, network or kit.
- Heartbeats and reports, which renew leases, never wait. They overtake the waiting events.
- Any other event is processed after the waiting events, and no deadline of the core passes while they wait.
"""

from agent.core.effects import Effect
from agent.core.events import (
    ActionFinished,
    ArbiterAnswered,
    Batch,
    BatchedEvent,
    Event,
    HeartbeatHeard,
    MessageHeard,
    Persisted,
    ReportHeard,
    Tick,
)
from agent.core.ids import FOREVER, NEVER, Instant, later
from agent.core.messages import VoteReply, VoteRequest
from agent.core.model import Cluster

MIN_HIERARCHIES = 8  # A smaller cluster processes every event at once.
MAX_EVENTS = 128  # This limits the duration of a step.


def window_ms(cluster: Cluster) -> int:
    """Return how long events may wait: 0.4 ms for each hierarchy, and at most 2 % of a lease."""
    count = len(cluster.hierarchies)
    return min(count * 2 // 5, cluster.heartbeat.dead_after_ms // 50) if count >= MIN_HIERARCHIES else 0


class Batcher:
    """The events that wait for the end of the current window."""

    def __init__(self) -> None:
        self._waiting: list[BatchedEvent] = []
        self._window_end = NEVER

    @property
    def due_at(self) -> Instant:
        """Return when the caller must submit a `Tick` to release the waiting events, or FOREVER."""
        return self._window_end if self._waiting else FOREVER

    def submit(self, event: Event, deadline: Instant) -> list[Event]:
        """Return the events to process now, in order. `deadline` is the core's next one."""
        is_early = event.at < min(self._window_end, deadline)
        if isinstance(event, (ActionFinished, ArbiterAnswered, Persisted)) or (
            isinstance(event, MessageHeard) and isinstance(event.message, (VoteRequest, VoteReply))
        ):
            self._waiting.append(event)
            return [] if is_early and len(self._waiting) < MAX_EVENTS else [self._take(event.at)]
        if not self._waiting:
            return [event]
        if isinstance(event, (HeartbeatHeard, ReportHeard)):
            if is_early:
                return [event]
            # No vote may be cast, and no lease may end, before the core has seen both.
            self._waiting.insert(0, event)
            return [self._take(event.at)]
        return [self._take(event.at)] if isinstance(event, Tick) else [self._take(event.at), event]

    def after_step(self, event: Event, effects: list[Effect], at: Instant, *, duration_ms: int) -> None:
        """Open a window after a step that ended at `at`, unless it was idle or events are already waiting."""
        if duration_ms and not self._waiting and (effects or not isinstance(event, (HeartbeatHeard, Tick))):
            self._window_end = later(at, duration_ms)

    def _take(self, at: Instant) -> Event:
        events, self._waiting = self._waiting, []
        return events[0] if len(events) == 1 and events[0].at == at else Batch(at, tuple(events))
