"""How a node leaves: its machine shuts down, or its agent stops and what runs here goes on.

Keeps: an agent says goodbye only once everybody knows what becomes of what ran here. What stays in service is
marked as unattended, so that nobody takes it over; what doesn't was given up, so that somebody does.
"""

from __future__ import annotations

from dataclasses import replace

from agent.core.authority.contract import Standing
from agent.core.context import NodeContext
from agent.core.effects import CancelAction, Effect, Kind, Severity, notify
from agent.core.enums import Quorum
from agent.core.events import LifelineReady
from agent.core.ids import NEVER, HierarchyId, Instant, later
from agent.core.messages import Register
from agent.core.phrases import say
from agent.core.state import Goal, Leaving

RELEASE_MS = 1_000  # a word on what is down that isn't on disk by then doesn't hold up the goodbye


def depart(parts: NodeContext, at: Instant) -> list[Effect]:
    """The machine is about to stop; `reconcile` does what each hierarchy's `on_shutdown` says."""
    if parts.state.departing:
        return []
    parts.state.departing = True
    return [notify(at, Kind.DEPARTING, Severity.WARNING, say("departing"))]


def stop(parts: NodeContext, at: Instant) -> list[Effect]:
    """The agent ends; applications go on. What is in progress is cut short and done again later.

    But what must end because authority is gone goes on ending.
    """
    parts.state.stopping, parts.state.stopped_at = True, at
    parts.state.left_alone = tuple(filter(parts.is_left_alone, parts.machines))  # the others need consent
    running = [
        life.running
        for each in parts.state.hierarchies.values()
        for life in each.resources.values()
        if each.harmless_by is None and life.running is not None and not life.running.cancelled
    ]
    for each in running:
        each.cancelled = True
    effects: list[Effect] = [CancelAction(each.id) for each in running]
    authority = parts.authority
    for name in parts.machines:
        if _runs_here(parts, name) and authority.standing(name, at) is Standing.HELD:
            effects += authority.amend(replace(authority.register(name), unattended=True))
    return effects


def give_up(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Nothing of it runs here. If this agent has won it and won't start it, others mustn't wait for that."""
    life = parts.machines[name].life
    life.harmless_by = None
    parts.authority.nothing_runs(name, at)
    is_held = parts.authority.standing(name, at) is Standing.HELD
    if not is_held or life.goal is not Goal.DOWN or parts.state.departing:
        return []
    leaving, life.leaving = life.leaving or Leaving(successor=None), None
    return parts.authority.release(name, at, successor=leaving.successor, held=leaving.held)


def may_leave(parts: NodeContext) -> bool:
    """Does everybody know what becomes of what ran here?"""
    return all(_may_leave_alone(parts, name) for name in parts.machines)


def left_running(parts: NodeContext) -> tuple[Register, ...]:
    """For the agent's next life: nobody waits for the end of what it finds with one of these registers."""
    state, authority = parts.state, parts.authority
    if not state.said_goodbye and not state.left_alone:
        return ()
    names = filter(parts.was_left_running if state.said_goodbye else parts.is_left_alone, parts.machines)
    both = ((authority.register(name), authority.reported_register(name)) for name in names)
    return tuple(register for each in both for register in each if register.unattended)


def come_back(parts: NodeContext, found: LifelineReady) -> None:
    """Where nothing counts, nothing would end what was left running without consent, either."""
    if not found.is_counting:
        parts.state.first_instant = later(found.at, parts.state.cluster.runs_ms)
    parts.state.left_alone = tuple(
        name
        for name in filter(parts.was_left_running, parts.machines)
        if parts.authority.register(name) in found.left_running or not found.is_counting
    )


def notice_grants(parts: NodeContext) -> None:
    """Once nothing waits for its first grants, `first_instant` could only cut a later instant short."""
    if parts.state.first_instant != NEVER and NEVER not in parts.grants_end():
        parts.state.first_instant = NEVER


def _may_leave_alone(parts: NodeContext, name: HierarchyId) -> bool:
    authority = parts.authority
    if parts.is_left_alone(name):
        return True
    if _runs_here(parts, name):
        if authority.register(name).unattended and authority.agreed(name):
            return True
        if parts.state.departing or not parts.machines[name].is_down or not _has_waited(parts):
            return False
    return not (parts.runs_on_authority(name) or _was_ended(parts, name) or _awaits_release(parts, name))


def _awaits_release(parts: NodeContext, name: HierarchyId) -> bool:
    """Peers would leave it to an owner that said goodbye; without a goodbye they would fence this node."""
    authority, state = parts.authority, parts.state
    is_untold = authority.register(name).owner is None and authority.reported_register(name).owner == state.me
    return is_untold and not _has_waited(parts)


def _has_waited(parts: NodeContext) -> bool:
    """For RELEASE_MS, or until just before the grants for what runs here end and the guardian acts."""
    state, cluster = parts.state, parts.state.cluster
    before_ms = cluster.margin_ms + cluster.heartbeat.interval_ms // 2
    ends = [later(end, -before_ms) for end in parts.grants_end()]
    return parts.deadlines.passed(min([later(state.stopped_at, RELEASE_MS), *ends]), state.stepped_at)


def _runs_here(parts: NodeContext, name: HierarchyId) -> bool:
    """Is it this node's alone? What didn't start, or was stopped by `on_shutdown`, starts here again."""
    machine, owned = parts.machines[name], parts.authority.register(name).owner == parts.state.me
    return owned and (parts.state.departing or machine.life.goal is Goal.UP or not machine.is_down)


def _was_ended(parts: NodeContext, name: HierarchyId) -> bool:
    """Its authority is over, and all that ran; others take it from a node that is lost, not gone."""
    authority, majority = parts.authority, parts.state.cluster.quorum is Quorum.MAJORITY
    ours = authority.register(name).owner == parts.state.me
    return majority and ours and authority.standing(name, parts.state.stepped_at) is Standing.NONE
