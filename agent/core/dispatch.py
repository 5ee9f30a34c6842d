"""What an event adds to what a node knows, and what has to be done about it at once.

Each kind of event goes to the part that it concerns. What follows from it for the hierarchies is decided
afterwards (`reconcile`), from all that is known.
"""

from __future__ import annotations

from typing import assert_never

from agent.core import identity_conflicts
from agent.core.admin.routing import forwarded, given, kit_answered, replied
from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.events import (
    ActionFinished,
    Addressed,
    ArbiterAnswered,
    BeginningAnew,
    ClockRead,
    CommandGiven,
    ConfigLoaded,
    CopyFound,
    Departing,
    Event,
    FencingEnded,
    HeartbeatHeard,
    KitAnswered,
    LifelineReady,
    MessageHeard,
    OutsideProbed,
    PeerApart,
    PeerLeft,
    Persisted,
    PersistFailed,
    ReachFound,
    ReplicasChanged,
    ReportHeard,
    Retiring,
    Stopping,
    Suspected,
    Tick,
)
from agent.core.messages import Forward, Reply, VoteReply, VoteRequest
from agent.core.phrases import say
from agent.core.policy import in_sync_set, maintenance, preconditions, reachability, shutdown
from agent.core.policy.reconcile import ask_anew, begin_anew
from agent.core.resources.action_results import finish
from agent.core.state import Goal


def take_in(parts: NodeContext, event: Event) -> list[Effect]:  # noqa: C901, PLR0912 (one case each)
    """See the top of this file."""
    match event:
        case HeartbeatHeard():
            return _hear_heartbeat(parts, event)
        case Tick():
            return []
        case ArbiterAnswered():
            return _hear_arbiter(parts, event)
        case PersistFailed():
            return parts.authority.step(event)
        case Addressed():
            return _address(parts, event)
        case OutsideProbed():
            return preconditions.outside_probed(parts, event)
        case FencingEnded():
            return preconditions.fencing_ended(parts, event)
        case KitAnswered():
            return kit_answered(parts, event)
        case ReplicasChanged():
            return in_sync_set.changed(parts, event)
        case CopyFound():
            return in_sync_set.found(parts, event)
        case ReportHeard():
            return _hear_report(parts, event)
        case PeerLeft():
            return parts.liveness.left(event)
        case MessageHeard():
            return _hear_message(parts, event)
        case ActionFinished():
            return _finish(parts, event)
        case Persisted():
            return _persisted(parts, event)
        case CommandGiven():
            return given(parts, event)
        case ConfigLoaded():
            return _load(parts, event)
        case Departing():
            return shutdown.depart(parts, event.at)
        case Stopping():
            return shutdown.stop(parts, event.at)
        case Suspected():
            _suspect(parts, event)
        case Retiring(tags=tags):
            for machine in parts.machines.values():
                machine.retire(tags)
        case BeginningAnew(at=at, hierarchy=name, why=why):
            return begin_anew(parts, name, at, why)
        case ReachFound():
            reachability.found(parts, event)
        case PeerApart(peer=peer, unlike=unlike):
            parts.state.peers[peer].unlike = unlike
        case LifelineReady():
            parts.state.watchdog_ms = event.watchdog_ms
            shutdown.come_back(parts, event)
        case ClockRead(unix_ms=unix_ms):
            parts.state.epoch_ms = unix_ms - event.at
        case _:
            assert_never(event)
    return []


def _hear_heartbeat(parts: NodeContext, event: HeartbeatHeard) -> list[Effect]:
    granted = parts.authority.step(event)
    if event.answers is not None:
        preconditions.heard(parts, event.peer)
    return [*granted, *parts.liveness.heard(event), *parts.hear_vocabulary(event)]


def _hear_arbiter(parts: NodeContext, event: ArbiterAnswered) -> list[Effect]:
    known = event.record.maintenance if event.record is not None else None
    heard = maintenance.heard(parts, (known,)) if known is not None else []
    return [*heard, *parts.authority.step(event)]


def _hear_report(parts: NodeContext, event: ReportHeard) -> list[Effect]:
    if not parts.liveness.reported(event):
        return []
    identity_conflicts.compare(parts.state.peers[event.peer], parts.state.cluster)
    heard = maintenance.heard(parts, event.report.maintenance)
    heard += parts.hear_registers(event.report, event.at)
    return [*heard, *parts.authority.step(event)]


def _hear_message(parts: NodeContext, event: MessageHeard) -> list[Effect]:
    match event.message:
        case Forward():
            return forwarded(parts, event.peer, event.message, event.at)
        case Reply():
            return replied(parts, event.message)
        case VoteRequest() | VoteReply():
            return parts.authority.step(event)


def _persisted(parts: NodeContext, event: Persisted) -> list[Effect]:
    could = not parts.authority.why_unable()
    effects = parts.authority.step(event)
    for peer in parts.state.peers.values() if not could else ():
        # What the store couldn't take when it was told.
        effects += parts.hear_registers(peer.report, event.at)
    return effects


def _finish(parts: NodeContext, event: ActionFinished) -> list[Effect]:
    for machine in parts.machines.values():
        if (tag := machine.acting.get(event.action)) is not None:
            life, past = machine.life.resources[tag], machine.life.past
            known, effects = (life.added, life.stopped, past.untried), finish(machine, tag, event)
            past.untried = past.untried and not machine.all_active
            is_news = known != (life.added, life.stopped, past.untried)
            return [*effects, parts.authority.record()] if is_news else effects
    return []  # of a resource that a reload took away


def _suspect(parts: NodeContext, event: Suspected) -> None:
    for machine in parts.machines.values():
        if event.tag in machine.life.resources and machine.life.goal is Goal.UP:
            machine.look_again(event.tag, event.at)


def _load(parts: NodeContext, event: ConfigLoaded) -> list[Effect]:
    names, at = identity_conflicts.renamed(parts.state.cluster, event.cluster), event.at
    effects = [*parts.reload(event.cluster, event.changed, at), *maintenance.renamed(parts, names, at)]
    for machine in parts.machines.values():
        machine.restore_again(event.grown, at)
        effects += ask_anew(machine, event.altered, at)
    return effects


def _address(parts: NodeContext, event: Addressed) -> list[Effect]:
    had, parts.state.addressed = parts.state.addressed, event.own
    if had is event.own:
        return []
    if event.own:
        return [notify(event.at, Kind.ISOLATED, Severity.INFO, say("addressed"))]
    return [notify(event.at, Kind.ISOLATED, Severity.ALARM, say("not-addressed", node=parts.state.me))]
