"""Challenge-response validation of heartbeats. The caller supplies the time and the random challenges.

A heartbeat is accepted on a comm path only if it echoes a challenge that this node sent to that peer on that
path within `dead_after`. As a result, a replayed heartbeat is rejected, a one-way link is detected as down,
and every heartbeat measures the round-trip time.

An incarnation identifies one run of a peer's agent. It is random, which makes nonces unique regardless of the
wall clock, so incarnations have no inherent order. They are ordered by their echoes instead.

Invariants:
- All stored state is bounded.
- Each datagram counter is accepted only once per incarnation and path.
- Of two incarnations of a peer, the current one is the one that echoed the more recent challenge. A wrong
  choice is corrected by the next heartbeat.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from agent.comm.codec import MAX_ECHOES, ChallengeEcho, HeartbeatFrame
from agent.comm.wire import DropReason, InvalidFrameError
from agent.core.ids import Instant, PathId
from agent.core.model import Heartbeat

_MAX_CHALLENGES = 256  # Far more than any timing preset sends within `dead_after`.
_MAX_INCARNATIONS = 2 * MAX_ECHOES
_LOSS_WINDOW = 100  # In heartbeats.


class ClockReading(NamedTuple):
    """A simultaneous reading of the core's clock (`at`) and a microsecond clock for round trips (`us`)."""

    at: Instant
    us: int


@dataclass
class _LatestHeartbeat:
    """The counter, challenge and arrival time of the latest heartbeat from one peer incarnation on one
    path.
    """

    counter: int
    challenge: bytes
    received: ClockReading


class PathSession:
    """The heartbeat state of one peer on one comm path: challenges, liveness, round-trip time and loss."""

    def __init__(self, heartbeat: Heartbeat) -> None:
        self._heartbeat = heartbeat
        self._sequence = 0
        self._sent: dict[bytes, ClockReading] = {}  # The challenges that this node sent, oldest first.
        self._incarnations: dict[int, _LatestHeartbeat] = {}
        self._last_reply_at: Instant | None = None
        self.accepted_at: Instant | None = None  # When the latest heartbeat was accepted.
        self.rtt_ms: float | None = None  # The round-trip time that the latest accepted heartbeat measured.
        self._last_sequence = 0  # The sequence number of the latest accepted heartbeat.
        self._window = 0  # Bit i is set if the heartbeat with sequence `_last_sequence - i` was accepted.
        self._span = 0  # The number of valid bits in `_window`.

    def prepare_heartbeat(
        self, challenge: bytes, now: ClockReading, current: int | None = None
    ) -> tuple[int, tuple[ChallengeEcho, ...]]:
        """Record the challenge of an outgoing heartbeat, and return the heartbeat's sequence number and
        echoes.

        The challenge of the peer's `current` incarnation comes first, so that replayed heartbeats of other
        incarnations cannot displace it from the echoes.
        """
        self._sequence += 1
        self._sent[challenge] = now
        if len(self._sent) > _MAX_CHALLENGES:
            del self._sent[next(iter(self._sent))]
        recent = [item for item in self._incarnations.items() if self._is_recent(item[1].received.at, now.at)]
        if len(recent) > 1:
            recent.sort(key=lambda item: (item[0] != current, -item[1].received.us))
        echoes = [
            ChallengeEcho(latest.challenge, max(0, now.us - latest.received.us))
            for _, latest in recent[:MAX_ECHOES]
        ]
        return self._sequence, tuple(echoes)

    def is_new(self, incarnation: int, counter: int) -> bool:
        """Return whether `counter` is higher than every counter received from this incarnation on this path.

        This replay check is cheap, so it runs before decryption.
        """
        latest = self._incarnations.get(incarnation)
        return latest is None or counter > latest.counter

    def record_challenge(
        self, incarnation: int, counter: int, challenge: bytes, *, now: ClockReading, keep: int | None
    ) -> None:
        """Record the counter and challenge of an authentic heartbeat.

        If too many incarnations are tracked, evict the least recently seen one other than `keep`.
        """
        self._incarnations[incarnation] = _LatestHeartbeat(counter, challenge, now)
        if len(self._incarnations) > _MAX_INCARNATIONS:
            others = (other for other in self._incarnations if other not in (keep, incarnation))
            del self._incarnations[min(others, key=lambda other: self._incarnations[other].received.us)]

    def find_echo(
        self, echoes: Iterable[ChallengeEcho], now: ClockReading
    ) -> tuple[ClockReading, int] | None:
        """Find the latest challenge of this node among `echoes`.

        Return when it was sent and how many microseconds the peer held it, or None if no challenge from
        within `dead_after` is echoed.
        """
        newest: tuple[ClockReading, int] | None = None
        for echo in echoes:
            sent = self._sent.get(echo.challenge)
            if sent is not None and (newest is None or sent.us > newest[0].us):
                newest = sent, echo.held_us
        return newest if newest is not None and self._is_recent(newest[0].at, now.at) else None

    def latest_challenge(self, incarnation: int | None) -> bytes:
        """Return the latest challenge from this incarnation of the peer, or b"" if there is none."""
        latest = self._incarnations.get(incarnation) if incarnation is not None else None
        return latest.challenge if latest is not None else b""

    def is_recent_challenge(self, challenge: bytes, at: Instant) -> bool:
        """Return whether this node sent `challenge` on this path within `dead_after`."""
        sent = self._sent.get(challenge)
        return sent is not None and self._is_recent(sent.at, at)

    def record_accepted(self, sequence: int, sent: ClockReading, held_us: int, now: ClockReading) -> None:
        """Record an accepted heartbeat: update the path's liveness, round-trip time and loss window."""
        self.accepted_at = now.at
        self.rtt_ms = max(0, now.us - sent.us - held_us) / 1_000
        ahead = sequence - self._last_sequence if self._span else 1
        if ahead > 0:
            self._span = min(_LOSS_WINDOW, self._span + ahead)
            self._window = 1 if ahead >= _LOSS_WINDOW else (self._window << ahead | 1) & _ones(_LOSS_WINDOW)
            self._last_sequence = sequence

    def reset(self) -> None:
        """Mark the path as down and clear its statistics, because the peer has restarted or shut down."""
        self.accepted_at = self.rtt_ms = None
        self._last_sequence = self._window = self._span = 0

    def is_up(self, at: Instant) -> bool:
        """Return whether a heartbeat was accepted on this path within `dead_after`."""
        return self.accepted_at is not None and self._is_recent(self.accepted_at, at)

    def loss_percent(self, at: Instant) -> float | None:
        """Return the percentage of the peer's last 100 heartbeats that were lost, or None if none was
        accepted.

        Heartbeats that were due since the last accepted one count as lost.
        """
        if self.accepted_at is None:
            return None
        missed = max(0, (at - self.accepted_at) // self._heartbeat.interval_ms - 1)
        span = min(_LOSS_WINDOW, self._span + missed)
        accepted = ((self._window << min(missed, _LOSS_WINDOW)) & _ones(span)).bit_count()
        return 100 * (1 - accepted / span)

    def allow_immediate_reply(self, at: Instant) -> bool:
        """Return whether a heartbeat may be answered immediately, and if so, record the reply.

        At most one immediate reply per heartbeat interval is allowed, so that a sender cannot drive the rate
        up.
        """
        if self._last_reply_at is not None and at - self._last_reply_at < self._heartbeat.interval_ms:
            return False
        self._last_reply_at = at
        return True

    def _is_recent(self, then: Instant, at: Instant) -> bool:
        return at - then < self._heartbeat.dead_after_ms


class PeerSession:
    """The heartbeat state of one peer across all comm paths, including its current incarnation."""

    # `paths` has the best path first.
    def __init__(self, heartbeat: Heartbeat, paths: Iterable[PathId]) -> None:
        self.paths = {path: PathSession(heartbeat) for path in paths}
        self.incarnation: int | None = None  # Identifies the current run of the peer's agent.
        self.left = False  # True once the current incarnation has announced its shutdown.
        self.wire_version = 0  # The highest wire version that the peer supports, or 0 if unknown.
        self._last_echoed_at = Instant(0)  # The send time of the latest challenge that the peer has echoed.

    def receive(
        self, path: PathId, incarnation: int, counter: int, *, frame: HeartbeatFrame, now: ClockReading
    ) -> Instant:
        """Process an authentic heartbeat, and return when this node sent the latest challenge that it echoes.

        Raise `InvalidFrameError` if the heartbeat does not prove that the peer is alive. Unless the heartbeat
        is a replay, its challenge is recorded even then.
        """
        session = self.paths[path]
        if not session.is_new(incarnation, counter):
            raise InvalidFrameError(DropReason.REPLAY)
        session.record_challenge(incarnation, counter, frame.challenge, now=now, keep=self.incarnation)
        answered = session.find_echo(frame.echoes, now)
        if answered is None:
            raise InvalidFrameError(DropReason.UNANSWERED)
        sent, held_us = answered
        if incarnation != self.incarnation:
            if self.incarnation is not None and sent.at <= self._last_echoed_at:
                raise InvalidFrameError(DropReason.OLD_LIFE)
            self._start_incarnation(incarnation)
        self._last_echoed_at, self.wire_version = max(self._last_echoed_at, sent.at), frame.opens
        if self.left:
            raise InvalidFrameError(DropReason.OLD_LIFE)  # The peer's goodbye arrived first on another path.
        session.record_accepted(frame.sequence, sent, held_us, now)
        return sent.at

    def routes(self, at: Instant) -> list[PathId]:
        """Return the comm paths to the peer that are up, best first."""
        return [path for path, session in self.paths.items() if session.is_up(at)]

    def mark_left(self) -> None:
        """Record that the peer has announced its shutdown, and mark all its paths as down."""
        self.left = True
        for session in self.paths.values():
            session.reset()

    def _start_incarnation(self, incarnation: int) -> None:
        self.incarnation, self.left = incarnation, False
        for session in self.paths.values():
            session.reset()


def _ones(count: int) -> int:
    return (1 << count) - 1
