"""The drain procedure, a state machine that takes a backend out of service without failing a request.

`kage drain`, maintenance, rolling changes, scale-in and health restarts all use it. A draining backend
receives no new sessions, and passes through the stages of `Stage`. The caller applies each stage to the load
balancer, and stops the backend when the drain is done.

Invariants:
- Every stage has a time limit, so a drain ends even if the load balancer does not respond.
- A stage ends early only on evidence. Unknown traffic is never taken for an idle backend.
- A backend is idle only according to statistics that were read after its sessions were diverted.
"""

from dataclasses import dataclass, replace
from enum import Enum

SESSION_TIMEOUT_S = 300.0  # The default limit of the stage `SESSIONS`.
REQUEST_TIMEOUT_S = 60.0  # The default limit of the stage `REQUESTS`.
# A load balancer cannot see a session end. The sessions count as ended after this long without a request.
SESSION_IDLE_S = 600.0
# The control commands with which an agent reads and merges a load balancer's drains and rule switches.
EXPORT, MERGE = "export-overrides", "merge-overrides"


class Stage(Enum):
    """The stage of a drain."""

    SESSIONS = "sessions"  # Clients with a session still reach the backend.
    REQUESTS = "requests"  # The remaining sessions go to other backends, and requests in flight finish.
    DONE = "done"  # The backend may be stopped.


@dataclass(frozen=True)
class DrainLimits:
    """The time limits of a drain's stages. `sessions_s` is 0 if there are no sessions to wait for."""

    sessions_s: float
    requests_s: float

    @property
    def total_s(self) -> float:
        """Return the longest possible duration of a drain."""
        return self.sessions_s + self.requests_s


@dataclass(frozen=True, kw_only=True)
class Traffic:
    """The statistics of a draining backend, according to the load balancers that serve clients."""

    read_at_s: float  # A time before which the statistics were not read.
    in_flight: int = 0  # The requests that are in progress or queued for this backend.
    total: int = 0  # A request counter, of which only changes matter.
    has_sessions: bool = True  # False if the load balancer already sends the backend's sessions elsewhere.


@dataclass(frozen=True, kw_only=True)
class DrainProgress:
    """The state of one backend's drain. Times are monotonic seconds."""

    since_s: float  # When the drain began or, after the first stage, when the sessions were diverted.
    stage: Stage = Stage.SESSIONS
    idle_since_s: float | None = None  # Since when the backend is known to have had no request.
    total: int = 0  # The request counter at `idle_since_s`.

    @property
    def diverts(self) -> bool:
        """Return whether the backend's remaining sessions must go to other backends."""
        return self.stage is not Stage.SESSIONS

    def advance(self, limits: DrainLimits, traffic: Traffic | None, now_s: float) -> DrainProgress:
        """Return the state of the drain at `now_s`. `traffic` is None if it is unknown.

        `DONE` reverts to `REQUESTS` if a request appears before the time limit, because the statistics can
        miss requests while the load balancer reloads.
        """
        if self.stage is Stage.SESSIONS:
            observed = self._observe(traffic, now_s)
            if not _have_sessions_ended(observed, limits, traffic, now_s):
                return observed
            return DrainProgress(since_s=now_s, stage=Stage.REQUESTS).advance(limits, traffic, now_s)
        is_idle = traffic is not None and traffic.read_at_s > self.since_s and not traffic.in_flight
        is_done = is_idle or now_s - self.since_s >= limits.requests_s
        return replace(self, stage=Stage.DONE if is_done else Stage.REQUESTS)

    def _observe(self, traffic: Traffic | None, now_s: float) -> DrainProgress:
        if traffic is None or traffic.in_flight:
            return replace(self, idle_since_s=None)
        if self.idle_since_s is None or traffic.total != self.total:
            return replace(self, idle_since_s=now_s, total=traffic.total)
        return self


def _have_sessions_ended(
    progress: DrainProgress, limits: DrainLimits, traffic: Traffic | None, now_s: float
) -> bool:
    return (
        now_s - progress.since_s >= limits.sessions_s
        or (traffic is not None and not traffic.has_sessions)
        or (progress.idle_since_s is not None and now_s - progress.idle_since_s >= SESSION_IDLE_S)
    )
