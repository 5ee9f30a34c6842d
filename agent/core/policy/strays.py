"""The response to *strays*: resources that run on a standby, for example because an operator started them.

A standby probes its resources periodically (`resources.standby_probes`). It raises an alarm for a stray, and
otherwise leaves it alone. It stops strays only when maintenance ends, or when the owner needs to start a
resource. A stray that is only suspected is handled in the same way, but is a warning instead of an alarm.

Invariants:
- An owner restores and recovers nothing while a live standby reports a stray. That wait ends with
  the stray's first successful remove, whatever its check reports afterwards.
- A node tries to stop its own stray before it starts the hierarchy, unless all of the stray's dependencies
  are known to run there too.
- After maintenance, an owner restores and recovers nothing until every live standby has probed its resources
  and stopped those that may be running. The timeouts of those actions limit this wait.
- A takeover from a lost owner waits for no other node. The exception is an owner that was lost during
  maintenance: that takeover waits for the sweeps of the other standbys, within the same limit.
"""

from __future__ import annotations

from agent.core.authority.contract import AuthorityStatus
from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity
from agent.core.enums import RUNS, PeerStanding, Phase, ResourceState
from agent.core.ids import HierarchyId, Instant, NodeId, Tag, later
from agent.core.messages import HierarchyReport
from agent.core.phrases import Phrase, message
from agent.core.policy import maintenance
from agent.core.resources import standby_probes
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Goal

# The probe interval grows with the number of resources, so that a node runs at most two probes per second.
PROBE_SPACING_MS = 500


def prepare(context: NodeContext, name: HierarchyId, at: Instant) -> bool:
    """Determine the standbys for which a start must wait in this step. Return whether one was waiting."""
    machine = context.machines[name]
    strays, was_delayed = machine.state.strays, machine.state.strays.delays_start
    strays.awaited, strays.delays_start = (), False
    if not machine.standby_entries:
        return was_delayed
    _track_maintenance(context, machine, at)
    owner = context.authority.register(name).owner
    if owner != context.state.me:
        peer = context.state.peers.get(owner) if owner is not None else None
        strays.owner_lost_at = peer.since if peer is not None else None
        return was_delayed
    if machine.state.goal is Goal.UP and machine.state.arrived:
        strays.owner_lost_at = None
    strays.awaited = tuple(
        [
            node
            for node in machine.spec.nodes
            if _must_wait_for(context, machine, _live_report(context, node, name), at)
        ]
    )
    return was_delayed


def advance(context: NodeContext, name: HierarchyId, at: Instant, *, was_delayed: bool) -> list[Effect]:
    """Probe and stop the hierarchy's strays on this node, and emit the notices about strays and delays."""
    machine = context.machines[name]
    effects = _announce_strays(context, machine, at)
    if machine.state.strays.delays_start and not was_delayed:
        text = message("start-delayed", nodes=machine.state.strays.awaited)
        effects.append(machine.notify(at, Kind.START_DELAYED, Severity.WARNING, text))
    if not machine.standby_entries or context.state.me not in machine.spec.nodes:
        return effects
    is_taking_over = context.authority.status(name, at) is not AuthorityStatus.NONE
    if (
        not machine.is_standing_by
        or context.state.departing
        or (is_taking_over and not _is_sweeping(machine))
    ):
        machine.state.strays.owner_healthy_since = None
        return effects + standby_probes.abandon(machine)
    owner = context.authority.register(name).owner
    owner_report = _live_report(context, owner, name) if owner is not None else None
    standby_probes.track_owner(machine, at, is_healthy=_is_healthy(machine, owner_report))
    is_awaited = owner_report is not None and owner_report.awaits_standbys
    if machine.state.hands_off and owner != context.state.me and not is_awaited:
        machine.state.strays.to_check, machine.state.strays.to_stop = [], []
    elif owner_report is not None or owner == context.state.me:
        if owner_report is not None and _is_sweep_due(context, machine, owner_report, at):
            standby_probes.start_sweep(machine, at, known=machine.strays)
        effects += standby_probes.start_removals(machine, at)
    min_interval_ms = context.probed_resources * PROBE_SPACING_MS
    return effects + standby_probes.start_due_probes(
        machine, context.deadlines, at, min_interval_ms=min_interval_ms
    )


def delays_own_start(context: NodeContext, machine: HierarchyMachine, at: Instant) -> bool:
    """Return whether this node, having become the owner, must first finish a sweep of its own resources.

    A stray that runs with all of its dependencies is adopted. Any other stray may be using the wrong data,
    such as the directory beneath a mount point, so one attempt is made to stop it first.
    """
    strays = machine.state.strays
    if not machine.is_standing_by:
        return False
    term = context.authority.register(machine.spec.name).term
    if strays.to_check and strays.owner_lost_at is None and strays.swept_term != term:
        return True
    running = set(machine.confirmed_strays)
    if all(machine.dependencies(tag) <= running for tag in machine.strays):
        return False
    if strays.swept_term != term:
        strays.swept_term = term
        standby_probes.start_sweep(machine, at, known=machine.strays)
    return _is_sweeping(machine)


def is_unswept(machine: HierarchyMachine) -> bool:
    """Return whether the owner must expect strays on this standby that it has not found or stopped yet."""
    return (
        bool(machine.standby_entries)
        and (machine.state.hands_off or _is_sweeping(machine))
        and machine.is_standing_by
    )


def describe_all(context: NodeContext) -> list[Phrase]:
    """Return a message for each stray on this node or on a live peer."""
    texts = list[Phrase]()
    for name, machine in context.machines.items():
        texts += [_describe_own(context, machine, tag) for tag in machine.strays]
        for node in context.state.peers:
            if (report := _live_report(context, node, name)) is not None:
                running = {resource.tag for resource in report.resources if resource.state in RUNS}
                texts += [_describe(node, name, tag, is_confirmed=tag in running) for tag in report.strays]
    return texts


def describe_delay(machine: HierarchyMachine) -> str:
    """Return why this owner delays the start of a resource, or "" if it does not."""
    strays = machine.state.strays
    nodes = ", ".join(strays.awaited)
    return f"no resource is started while one may be running on {nodes}" if strays.delays_start else ""


def _track_maintenance(context: NodeContext, machine: HierarchyMachine, at: Instant) -> None:
    """Start a sweep when the maintenance of the hierarchy or of this node ends."""
    strays, state = machine.state.strays, context.state
    in_maintenance = machine.state.hands_off, maintenance.node_record(state, state.me) is not None
    if any(before and not now for before, now in zip(strays.in_maintenance, in_maintenance, strict=True)):
        strays.maintenance_ended_at = at
        if machine.is_standing_by and state.me in machine.spec.nodes:
            standby_probes.start_sweep(machine, at)
    strays.in_maintenance = in_maintenance


def _must_wait_for(
    context: NodeContext, machine: HierarchyMachine, report: HierarchyReport | None, at: Instant
) -> bool:
    """Return whether this owner must delay starts because of the standby that sent `report`."""
    if report is None:
        return False
    lost_at, ended_at = machine.state.strays.owner_lost_at, machine.state.strays.maintenance_ended_at
    if report.strays and lost_at is None:
        return True
    if not (report.unswept or report.strays) or machine.state.hands_off or ended_at is None:
        return False
    if lost_at is not None and lost_at > ended_at:
        return False
    limits = [spec.limits for spec, _ in machine.standby_entries]
    sweep_ms = max(limit.check_ms for limit in limits) + max(limit.remove_ms for limit in limits)
    return not context.deadlines.passed(
        later(ended_at, sweep_ms + context.state.cluster.heartbeat.dead_after_ms), at
    )


def _is_sweep_due(
    context: NodeContext, machine: HierarchyMachine, owner: HierarchyReport, at: Instant
) -> bool:
    """Return whether this standby must try to stop its strays now, so that the owner can start."""
    if (
        not (owner.awaits_standbys or owner.phase is Phase.STARTING)
        or _is_sweeping(machine)
        or not machine.strays
    ):
        return False
    swept_at = machine.state.strays.swept_at
    retry_ms = min(spec.check_interval_ms for spec, _ in machine.standby_entries)
    return swept_at is None or context.deadlines.passed(later(swept_at, retry_ms), at)


def _is_healthy(machine: HierarchyMachine, owner: HierarchyReport | None) -> bool:
    """Return whether the owner monitors every resource, and reports all of them as in service."""
    return (
        owner is not None
        and owner.phase is Phase.RUNNING
        and not machine.state.hands_off
        and all(resource.state is ResourceState.ISP for resource in owner.resources)
    )


def _describe(node: NodeId, name: HierarchyId, tag: Tag, *, is_confirmed: bool) -> Phrase:
    if is_confirmed:
        return message("stray-found", tag=tag, node=node, hierarchy=name)
    return message("stray-suspected", tag=tag, node=node, hierarchy=name)


def _describe_own(context: NodeContext, machine: HierarchyMachine, tag: Tag) -> Phrase:
    return _describe(context.state.me, machine.spec.name, tag, is_confirmed=tag in machine.confirmed_strays)


def _is_sweeping(machine: HierarchyMachine) -> bool:
    return bool(machine.state.strays.to_check or machine.state.strays.to_stop)


def _live_report(context: NodeContext, node: NodeId, name: HierarchyId) -> HierarchyReport | None:
    """Return the report of `node` on the hierarchy, or None unless the node is a live peer."""
    return context.peer_report(node, name) if context.peer_status(node) is PeerStanding.ALIVE else None


def _announce_strays(context: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """Emit a notice for each stray that has appeared or gone. Only a confirmed stray can be an alarm."""
    strays, found = machine.state.strays, machine.strays
    if not found and not strays.announced:
        return []
    me, confirmed, effects = context.state.me, machine.confirmed_strays, list[Effect]()
    for tag in [tag for tag in strays.announced if tag not in found]:
        del strays.announced[tag]
        text = message("stray-gone", tag=tag, node=me)
        effects.append(machine.notify(at, Kind.STRAY_RESOURCE, Severity.INFO, text, tag=tag))
    for tag in found:
        is_alarm = tag in confirmed and not any(strays.in_maintenance)
        # A finding from maintenance becomes an alarm only when the sweep has confirmed it.
        if tag not in strays.announced or (
            is_alarm and not strays.announced[tag] and tag not in strays.to_check
        ):
            strays.announced[tag] = is_alarm
            severity = Severity.ALARM if is_alarm else Severity.WARNING
            effects.append(
                machine.notify(
                    at, Kind.STRAY_RESOURCE, severity, _describe_own(context, machine, tag), tag=tag
                )
            )
    return effects
