"""Heartbeat-based failure detector for comm paths and peers.

- A comm path is up while it delivers heartbeats that echo this node's own heartbeats.
- A peer is lost when all its paths have been silent for `dead_after_ms`. Time during which this node itself
  was paused does not count.
- A peer that announced a clean stop has left, and its silence is ignored.
"""

from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.enums import PathState, PeerStanding
from agent.core.events import HeartbeatHeard, PeerLeft, ReportHeard
from agent.core.ids import FOREVER, NEVER, Instant, NodeId, PathId, later
from agent.core.incremental.deadlines import Deadlines
from agent.core.model import Cluster
from agent.core.state import PathRecord, PeerState
from agent.core.text.phrases import message


def initial_peers(cluster: Cluster, me: NodeId, at: Instant) -> dict[NodeId, PeerState]:
    """Return the initial state of every peer, before any heartbeat has been received."""
    return {
        node: PeerState(paths={path.name: PathRecord(heard_at=at) for path in cluster.paths}, since=at)
        for node in cluster.nodes
        if node != me
    }


class Liveness:
    """Tracks the heartbeats of all peers and updates the status of each comm path and peer."""

    def __init__(self, peers: dict[NodeId, PeerState], dead_after_ms: int, deadlines: Deadlines) -> None:
        self._peers, self._dead_after_ms, self._deadlines = peers, dead_after_ms, deadlines
        self._timeout_at = NEVER  # the earliest instant at which a path can time out

    def handle_heartbeat(self, event: HeartbeatHeard) -> list[Effect]:
        """Mark the path as up and the peer as alive if the heartbeat echoes one of this node's."""
        peer, effects = self._peers[event.peer], list[Effect]()
        if peer.standing is PeerStanding.LEFT and event.incarnation == peer.incarnation:
            return []  # This is a late heartbeat from the run that already announced its stop.
        if event.answers is None:
            peer.unconfirmed_at = event.at
            return []
        path = peer.paths[event.path]
        path.heard_at = max(path.heard_at, event.at)
        if path.state is PathState.DOWN:
            path.state = PathState.UP
            self._timeout_at = min(self._timeout_at, later(path.heard_at, self._dead_after_ms))
            effects += self._notify_path_change(event.at, event.peer, event.path, up=True)
        _update_incarnation(peer, event.incarnation, event.at)
        if peer.standing is not PeerStanding.ALIVE:
            before, peer.standing, peer.since = peer.standing, PeerStanding.ALIVE, event.at
            text = message("heard", before=message(f"was-{before.value}"))
            effects.append(notify(event.at, Kind.PEER_ALIVE, Severity.INFO, text, peer=event.peer))
        return effects

    def store_report(self, event: ReportHeard) -> bool:
        """Store a peer's report and return True, or return False if the report is stale.

        A report is stale if the same run of the peer's agent has already sent this revision or a newer one,
        or has announced its stop.
        """
        peer = self._peers[event.peer]
        same_incarnation = peer.incarnation == event.incarnation
        if same_incarnation and peer.standing is PeerStanding.LEFT:
            return False
        if same_incarnation and peer.report is not None and peer.report.revision >= event.report.revision:
            return False
        _update_incarnation(peer, event.incarnation, event.at)
        peer.report = event.report
        return True

    def handle_peer_left(self, event: PeerLeft) -> list[Effect]:
        """Mark a peer as cleanly stopped, unless the announcement comes from another run of its agent."""
        peer = self._peers[event.peer]
        if peer.incarnation != event.incarnation or peer.standing is PeerStanding.LEFT:
            return []
        peer.standing, peer.since, peer.unconfirmed_at = PeerStanding.LEFT, event.at, NEVER
        for path in peer.paths.values():
            path.state = PathState.DOWN
        return [notify(event.at, Kind.PEER_LEFT, Severity.WARNING, message("left"), peer=event.peer)]

    def tick(self, at: Instant) -> list[Effect]:
        """Mark paths as down and peers as lost if they have been silent for `dead_after`."""
        if not self._deadlines.passed(self._timeout_at, at):  # This is the common case.
            return []
        effects = list[Effect]()
        for name, peer in self._peers.items():
            for path_name, path in peer.paths.items():
                if path.state is PathState.UP and at - path.heard_at >= self._dead_after_ms:
                    path.state = PathState.DOWN
                    effects += self._notify_path_change(at, name, path_name, up=False)
            silent_ms = at - max(path.heard_at for path in peer.paths.values())
            if peer.standing is PeerStanding.ALIVE and silent_ms >= self._dead_after_ms:
                peer.standing, peer.since = PeerStanding.LOST, at
                text = message("silent", ms=silent_ms)
                effects.append(notify(at, Kind.PEER_LOST, Severity.ALARM, text, peer=name, took_ms=silent_ms))
        self._timeout_at = self._next_timeout()
        self._deadlines.passed(self._timeout_at, at)
        return effects

    def discount_pause(self, pause_ms: int) -> None:
        """Extend all heartbeat timeouts by `pause_ms`, the time for which this node itself was paused."""
        for peer in self._peers.values():
            for path in peer.paths.values():
                path.heard_at = later(path.heard_at, pause_ms)

    def _next_timeout(self) -> Instant:
        """Return when the next comm path times out, or FOREVER if no path is up."""
        due = [
            later(path.heard_at, self._dead_after_ms)
            for peer in self._peers.values()
            for path in peer.paths.values()
            if path.state is PathState.UP
        ]
        return min(due, default=FOREVER)

    def _notify_path_change(self, at: Instant, peer: NodeId, path: PathId, *, up: bool) -> list[Effect]:
        kind = Kind.PATH_UP if up else Kind.PATH_DOWN
        severity = Severity.INFO if up else Severity.WARNING
        text = message("path-up" if up else "path-down", path=path, peer=peer)
        return [notify(at, kind, severity, text, peer=peer)]


def _update_incarnation(peer: PeerState, incarnation: int, at: Instant) -> None:
    """Record a new incarnation of the peer's agent, and discard the report of the previous one."""
    if peer.incarnation != incarnation:
        peer.incarnation, peer.met_at, peer.report = incarnation, at, None
