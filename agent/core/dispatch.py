"""Routes each event to the component that handles it.

A handler updates the node's state and returns the immediate effects. Decisions about hierarchies are made
afterwards, from the complete state, by `policy.reconcile`.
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
    """Apply `event` to the node's state and return its immediate effects."""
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
        case BeginningAnew(at=at, hierarchy=name, why=reason):
            return begin_anew(parts, name, at, reason)
        case ReachFound():
            reachability.found(parts, event)
        case PeerApart(peer=peer, unlike=diverged):
            parts.state.peers[peer].unlike = diverged
        case LifelineReady():
            parts.state.watchdog_ms = event.watchdog_ms
            shutdown.come_back(parts, event)
        case ClockRead(unix_ms=unix_ms):
            parts.state.epoch_ms = unix_ms - event.at
        case _:
            assert_never(event)
    return []


def _hear_heartbeat(parts: NodeContext, event: HeartbeatHeard) -> list[Effect]:
    authority_effects = parts.authority.step(event)
    if event.answers is not None:
        preconditions.heard(parts, event.peer)
    return [*authority_effects, *parts.liveness.heard(event), *parts.hear_vocabulary(event)]


def _hear_arbiter(parts: NodeContext, event: ArbiterAnswered) -> list[Effect]:
    maintenance_record = event.record.maintenance if event.record is not None else None
    effects = maintenance.heard(parts, (maintenance_record,)) if maintenance_record is not None else []
    return [*effects, *parts.authority.step(event)]


def _hear_report(parts: NodeContext, event: ReportHeard) -> list[Effect]:
    if not parts.liveness.reported(event):
        return []
    identity_conflicts.compare(parts.state.peers[event.peer], parts.state.cluster)
    effects = maintenance.heard(parts, event.report.maintenance)
    effects += parts.hear_registers(event.report, event.at)
    return [*effects, *parts.authority.step(event)]


def _hear_message(parts: NodeContext, event: MessageHeard) -> list[Effect]:
    match event.message:
        case Forward():
            return forwarded(parts, event.peer, event.message, event.at)
        case Reply():
            return replied(parts, event.message)
        case VoteRequest() | VoteReply():
            return parts.authority.step(event)


def _persisted(parts: NodeContext, event: Persisted) -> list[Effect]:
    """Handle a completed write of the durable state, and catch up if the store had been failing."""
    was_able = not parts.authority.why_unable()
    effects = parts.authority.step(event)
    for peer in parts.state.peers.values() if not was_able else ():
        # Merge the registers that were ignored while the store could not be written.
        effects += parts.hear_registers(peer.report, event.at)
    return effects


def _finish(parts: NodeContext, event: ActionFinished) -> list[Effect]:
    """Apply an action's result, and persist the state if a durable flag of the resource has changed."""
    for machine in parts.machines.values():
        if (tag := machine.acting.get(event.action)) is not None:
            record, history = machine.life.resources[tag], machine.life.past
            flags_before, effects = (
                (record.added, record.stopped, history.untried),
                finish(machine, tag, event),
            )
            history.untried = history.untried and not machine.all_active
            has_changed = flags_before != (record.added, record.stopped, history.untried)
            return [*effects, parts.authority.record()] if has_changed else effects
    return []  # A reload has removed the action's resource.


def _suspect(parts: NodeContext, event: Suspected) -> None:
    """Schedule an immediate check of a resource that is suspected to have failed."""
    for machine in parts.machines.values():
        if event.tag in machine.life.resources and machine.life.goal is Goal.UP:
            machine.look_again(event.tag, event.at)


def _load(parts: NodeContext, event: ConfigLoaded) -> list[Effect]:
    renames, at = identity_conflicts.renamed(parts.state.cluster, event.cluster), event.at
    effects = [*parts.reload(event.cluster, event.changed, at), *maintenance.renamed(parts, renames, at)]
    for machine in parts.machines.values():
        machine.restore_again(event.grown, at)
        effects += ask_anew(machine, event.altered, at)
    return effects


def _address(parts: NodeContext, event: Addressed) -> list[Effect]:
    """Record whether this host has one of the node's addresses, and emit a notice if that has changed."""
    had_address, parts.state.addressed = parts.state.addressed, event.own
    if had_address is event.own:
        return []
    if event.own:
        return [notify(event.at, Kind.ISOLATED, Severity.INFO, say("addressed"))]
    return [notify(event.at, Kind.ISOLATED, Severity.ALARM, say("not-addressed", node=parts.state.me))]
