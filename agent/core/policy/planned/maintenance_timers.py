"""Timers that measure the duration of maintenance independently of the nodes' wall clocks.

The node that receives the command starts a timer on CLOCK_BOOTTIME, and every node reports its remaining
time. Such a *measured* timer survives an agent restart. After a reboot, or if no peer reports a measured
timer, a node *estimates* the end from its wall clock until a peer does.

Invariants:
- A reported remaining time is never too short, because a report only ages. The shortest one therefore wins.
- An estimate never replaces a measured timer, and never exceeds the time that was last known to remain.
- An estimate ends maintenance only if the estimates of all reachable nodes agree, and not before the peers
  have had the startup grace period to report.
"""

from dataclasses import replace

from agent.core.context import NodeContext
from agent.core.effects import Effect, MaintenanceTimer
from agent.core.enums import PeerStanding
from agent.core.events import ClockRead
from agent.core.ids import Instant, later
from agent.core.messages import Maintenance, MaintenanceTimeLeft, Report
from agent.core.state import NodeState, PeerState

TOLERANCE_MS = 500  # A timer is not corrected by less than this, which saves reports and disk writes.


def timer_key(record: Maintenance) -> str:
    """Return the identifier of the command that created a record. Renaming a hierarchy preserves it."""
    return f"{record.by}/{record.number}/{record.since_ms}"


def start(state: NodeState, record: Maintenance) -> None:
    """Start the measured timer of a record that was submitted on this node, and so by this node's clock."""
    if record.until_ms:
        at = state.stepped_at
        now_ms = record.since_ms or at + (state.epoch_ms or 0)
        ends_at = later(at, record.until_ms - now_ms)
        _store(state, MaintenanceTimer(timer_key(record), at, ends_at, record.until_ms, measured=True))


def synchronize(state: NodeState) -> None:
    """Drop the timers of ended records, and give each active record without a timer an estimate."""
    at, timers = state.stepped_at, state.maintenance_timers
    active = {timer_key(record): record for record in state.maintenance if record.until_ms}
    state.maintenance_timers = {
        key: timers.get(key)
        or MaintenanceTimer(key, at, later(at, record.until_ms - record.since_ms), record.until_ms)
        for key, record in active.items()
    }


def merge(context: NodeContext, report: Report) -> list[Effect]:
    """Adopt each measured timer in a peer's report that replaces an estimate or ends earlier."""
    state, at, changed = context.state, context.state.stepped_at, False
    for reported in report.maintenance_left:
        timer, ends_at = state.maintenance_timers.get(reported.key), later(at, reported.left_ms)
        if timer is None or not reported.measured:
            continue
        if not timer.measured or ends_at < timer.ends_at - TOLERANCE_MS:
            until_ms = timer.until_ms if state.epoch_ms is None else state.epoch_ms + ends_at
            _store(state, MaintenanceTimer(timer.key, at, ends_at, until_ms, measured=True))
            changed = True
    return [context.authority.persist()] if changed else []


def handle_clock_read(context: NodeContext, event: ClockRead) -> list[Effect]:
    """Record the wall-clock time, and convert the end of each measured timer to the stepped clock."""
    state, epoch_ms = context.state, event.unix_ms - event.at
    state.epoch_ms = epoch_ms
    shifted = [
        replace(timer, until_ms=epoch_ms + timer.ends_at)
        for timer in state.maintenance_timers.values()
        if timer.measured and abs(epoch_ms + timer.ends_at - timer.until_ms) > TOLERANCE_MS
    ]
    for timer in shifted:
        _store(state, timer)
    return [context.authority.persist()] if shifted else []


def has_expired(context: NodeContext, record: Maintenance, at: Instant) -> bool:
    """Return whether this node must end an active maintenance record now."""
    state = context.state
    timer = state.maintenance_timers[timer_key(record)]
    if not context.deadlines.passed(_end(state, timer), at):
        return False
    if timer.measured:
        return context.deadlines.passed(later(timer.ends_at, _turn(context, record) * TOLERANCE_MS), at)
    if context.deadlines.passed(timer.ends_at, at):
        return True
    is_grace_over = context.deadlines.passed(later(timer.since, state.cluster.startup_grace_ms), at)
    return all(_agrees(peer, timer.key, is_grace_over=is_grace_over) for peer in state.peers.values())


def ends_within(context: NodeContext, record: Maintenance, lead_ms: int, at: Instant) -> bool:
    """Return whether at most `lead_ms` remain of an active record. An estimate must have expired."""
    timer = context.state.maintenance_timers[timer_key(record)]
    if timer.measured:
        return context.deadlines.passed(later(timer.ends_at, -lead_ms), at)
    return has_expired(context, record, at)


def until_ms(state: NodeState, record: Maintenance) -> int:
    """Return the end of an active record in Unix milliseconds, by this node's wall clock."""
    timer = state.maintenance_timers.get(timer_key(record))
    if timer is None:
        return record.until_ms
    return timer.until_ms if timer.measured or state.epoch_ms is None else state.epoch_ms + _end(state, timer)


def time_left(state: NodeState, at: Instant) -> tuple[MaintenanceTimeLeft, ...]:
    """Return the remaining times to report.

    They are sampled again only when a peer appears or disappears, so that the report does not keep changing.
    """
    if not state.maintenance_timers:
        return ()
    changes = [instant for peer in state.peers.values() for instant in (peer.since, peer.met_at)]
    reported = list[MaintenanceTimeLeft]()
    for timer in state.maintenance_timers.values():
        end, sampled_at = _end(state, timer), min(at, max([timer.since, *changes]))
        left_ms = end - sampled_at if at < end else 0
        reported.append(MaintenanceTimeLeft(key=timer.key, left_ms=left_ms, measured=timer.measured))
    return tuple(reported)


def _turn(context: NodeContext, record: Maintenance) -> int:
    """Return how many live nodes may end the record before this one, so that only one emits the notice."""
    live = [
        node
        for node in context.state.cluster.nodes
        if context.peer_status(node) in (None, PeerStanding.ALIVE)
    ]
    return sorted(live, key=lambda node: node != record.by).index(context.state.me)


def _agrees(peer: PeerState, key: str, *, is_grace_over: bool) -> bool:
    """Return whether a peer has no objection to ending the maintenance by estimate."""
    if peer.standing in (PeerStanding.LOST, PeerStanding.LEFT):
        return True
    if peer.report is None or peer.standing is PeerStanding.NEVER_HEARD:
        return is_grace_over
    for reported in peer.report.maintenance_left:
        if reported.key == key:
            return not reported.left_ms
    return True


def _end(state: NodeState, timer: MaintenanceTimer) -> Instant:
    if timer.measured or state.epoch_ms is None:
        return timer.ends_at
    return min(timer.ends_at, Instant(timer.until_ms - state.epoch_ms))


def _store(state: NodeState, timer: MaintenanceTimer) -> None:
    state.maintenance_timers[timer.key] = timer
