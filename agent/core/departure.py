"""How a node leaves: its machine shuts down, or its agent stops and what runs here goes on.

Keeps: an agent says goodbye only once everybody knows what becomes of what ran here. What stays in service is
marked as unattended, so that nobody takes it over; what doesn't was given up, so that somebody does.
"""

from __future__ import annotations

from dataclasses import replace

from agent.core.authority.contract import Standing
from agent.core.effects import CancelAction, Effect, Kind, Severity, notify
from agent.core.enums import Quorum
from agent.core.ids import HierarchyId, Instant
from agent.core.messages import Register
from agent.core.parts import Parts
from agent.core.phrases import say
from agent.core.state import Goal, Leaving


def depart(parts: Parts, at: Instant) -> list[Effect]:
    """The machine is about to stop; `reconcile` does what each hierarchy's `on_shutdown` says."""
    if parts.state.departing:
        return []
    parts.state.departing = True
    return [notify(at, Kind.DEPARTING, Severity.WARNING, say("departing"))]


def stop(parts: Parts, at: Instant) -> list[Effect]:
    """The agent ends; applications go on. What is in progress is cut short and done again later.

    But what must end because authority is gone goes on ending.
    """
    parts.state.stopping = True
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


def give_up(parts: Parts, name: HierarchyId, at: Instant) -> list[Effect]:
    """Nothing of it runs here. If this agent has won it and won't start it, others mustn't wait for that."""
    life = parts.machines[name].life
    life.harmless_by = None
    parts.authority.nothing_runs(name, at)
    is_held = parts.authority.standing(name, at) is Standing.HELD
    if not is_held or life.goal is not Goal.DOWN or parts.state.departing:
        return []
    leaving, life.leaving = life.leaving or Leaving(successor=None), None
    return parts.authority.release(name, at, successor=leaving.successor, held=leaving.held)


def may_leave(parts: Parts) -> bool:
    """Does everybody know what becomes of what ran here?"""
    return all(_may_leave_alone(parts, name) for name in parts.machines)


def left_running(parts: Parts) -> tuple[Register, ...]:
    """What the next agent may know of this one's goodbye: nobody waits for the end of these."""
    return tuple(parts.authority.register(name) for name in parts.machines if parts.was_left_running(name))


def come_back(parts: Parts, left: tuple[Register, ...]) -> None:
    """Such a word holds while the register is the same."""
    parts.state.left_alone = tuple(name for name in parts.machines if parts.authority.register(name) in left)


def _may_leave_alone(parts: Parts, name: HierarchyId) -> bool:
    authority = parts.authority
    if parts.is_left_alone(name):
        return True
    if _runs_here(parts, name):
        return authority.register(name).unattended and authority.agreed(name)
    if authority.reported_register(name).owner == parts.state.me != authority.register(name).owner:
        return False  # its release isn't told yet
    return not parts.runs_on_authority(name) and not _was_ended(parts, name)


def _runs_here(parts: Parts, name: HierarchyId) -> bool:
    """Is it this node's alone? What `on_shutdown` has stopped here starts here again, too."""
    owned = parts.authority.register(name).owner == parts.state.me
    return owned and (parts.state.departing or not parts.machines[name].is_down)


def _was_ended(parts: Parts, name: HierarchyId) -> bool:
    """Its authority is over, and all that ran; others take it from a node that is lost, not gone."""
    authority, majority = parts.authority, parts.state.cluster.quorum is Quorum.MAJORITY
    ours = authority.register(name).owner == parts.state.me
    return majority and ours and authority.standing(name, parts.state.stepped_at) is Standing.NONE
