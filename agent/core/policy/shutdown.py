"""Orderly departure of a node: a host shutdown, or an agent stop that leaves the applications running.

Invariants:
- An agent sends its goodbye message only once the other nodes know the fate of each hierarchy that it ran.
- A hierarchy that stays in service is marked as unattended, so that no other node takes it over.
- A hierarchy that does not stay in service is released, so that another node takes it over.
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

RELEASE_MS = 1_000  # The longest that the goodbye waits for a stopped hierarchy's register to reach the disk.


def depart(parts: NodeContext, at: Instant) -> list[Effect]:
    """Record that the host is shutting down. `reconcile` then applies each hierarchy's `on_shutdown`."""
    if parts.state.departing:
        return []
    parts.state.departing = True
    return [notify(at, Kind.DEPARTING, Severity.WARNING, say("departing"))]


def stop(parts: NodeContext, at: Instant) -> list[Effect]:
    """Start to stop the agent: cancel running actions and mark the hierarchies that it owns as unattended.

    The applications keep running, and cancelled actions are repeated later. Actions that stop a hierarchy
    after a loss of authority are not cancelled.
    """
    parts.state.stopping, parts.state.stopped_at = True, at
    # Any other hierarchy may be left running only with the consent of a majority.
    parts.state.left_alone = tuple(filter(parts.is_left_alone, parts.machines))
    running = [
        resource.running
        for hierarchy in parts.state.hierarchies.values()
        for resource in hierarchy.resources.values()
        if hierarchy.harmless_by is None and resource.running is not None and not resource.running.cancelled
    ]
    for action in running:
        action.cancelled = True
    effects: list[Effect] = [CancelAction(action.id) for action in running]
    authority = parts.authority
    for name in parts.machines:
        if _runs_here(parts, name) and authority.standing(name, at) is Standing.HELD:
            effects += authority.amend(replace(authority.register(name), unattended=True))
    return effects


def give_up(parts: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Release a stopped hierarchy that the stopping agent owns, so that other nodes can take it over.

    Ownership is kept if the host is shutting down, or if the hierarchy is meant to start on this node.
    """
    hierarchy = parts.machines[name].life
    hierarchy.harmless_by = None
    parts.authority.nothing_runs(name, at)
    is_held = parts.authority.standing(name, at) is Standing.HELD
    if not is_held or hierarchy.goal is not Goal.DOWN or parts.state.departing:
        return []
    leaving, hierarchy.leaving = hierarchy.leaving or Leaving(successor=None), None
    return parts.authority.release(name, at, successor=leaving.successor, held=leaving.held)


def may_leave(parts: NodeContext) -> bool:
    """Return whether the agent may send its goodbye, because peers know the fate of all its hierarchies."""
    return all(_may_leave_alone(parts, name) for name in parts.machines)


def left_running(parts: NodeContext) -> tuple[Register, ...]:
    """Return the registers of the hierarchies that this agent leaves running unattended, for its next run.

    If the next run finds a hierarchy with one of these registers, no peer is waiting for it to stop, so it
    needs no self-fence deadline.
    """
    state, authority = parts.state, parts.authority
    if not state.said_goodbye and not state.left_alone:
        return ()
    names = filter(parts.was_left_running if state.said_goodbye else parts.is_left_alone, parts.machines)
    pairs = ((authority.register(name), authority.reported_register(name)) for name in names)
    return tuple(register for pair in pairs for register in pair if register.unattended)


def come_back(parts: NodeContext, found: LifelineReady) -> None:
    """Determine at agent start which unattended hierarchies may keep running without a lease.

    These are the hierarchies that the previous run recorded with `unattended_registers`. If no self-fence
    timer is running, all unattended hierarchies qualify, because no timer would fence the node for them
    anyway. In that case, also set the initial self-fence deadline (`first_instant`).
    """
    if not found.is_counting:
        parts.state.first_instant = later(found.at, parts.state.cluster.runs_ms)
    parts.state.left_alone = tuple(
        name
        for name in filter(parts.was_left_running, parts.machines)
        if parts.authority.register(name) in found.left_running or not found.is_counting
    )


def notice_grants(parts: NodeContext) -> None:
    """Clear the initial self-fence deadline once no running hierarchy is still waiting for its first grants.

    From then on, `first_instant` could only shorten a later deadline.
    """
    if parts.state.first_instant != NEVER and NEVER not in parts.grants_end():
        parts.state.first_instant = NEVER


def _may_leave_alone(parts: NodeContext, name: HierarchyId) -> bool:
    """Return whether one hierarchy permits the stopping agent to send its goodbye."""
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
    """Return whether the goodbye must wait for a release that peers have not been sent yet.

    Peers leave a hierarchy with an owner that has said goodbye. The wait is limited, because without a
    goodbye they would fence this node.
    """
    authority, state = parts.authority, parts.state
    is_unreported = (
        authority.register(name).owner is None and authority.reported_register(name).owner == state.me
    )
    return is_unreported and not _has_waited(parts)


def _has_waited(parts: NodeContext) -> bool:
    """Return whether the wait before the goodbye is over.

    The wait lasts `RELEASE_TIMEOUT_MS`, but ends just before the lease of a running hierarchy expires and the
    guardian would fence the node.
    """
    state, cluster = parts.state, parts.state.cluster
    before_ms = cluster.margin_ms + cluster.heartbeat.interval_ms // 2
    deadlines = [later(lease_end, -before_ms) for lease_end in parts.grants_end()]
    return parts.deadlines.passed(min([later(state.stopped_at, RELEASE_MS), *deadlines]), state.stepped_at)


def _runs_here(parts: NodeContext, name: HierarchyId) -> bool:
    """Return whether this node owns the hierarchy and keeps it while its agent is stopped.

    This includes a hierarchy that has not started yet or that `on_shutdown` stopped. Both start again on this
    node.
    """
    machine, owned = parts.machines[name], parts.authority.register(name).owner == parts.state.me
    return owned and (parts.state.departing or machine.life.goal is Goal.UP or not machine.is_down)


def _was_ended(parts: NodeContext, name: HierarchyId) -> bool:
    """Return whether this node has lost its authority while the register still names it as the owner.

    The agent must then not say goodbye, because peers take over only from a lost node, not from one that
    left.
    """
    authority, majority = parts.authority, parts.state.cluster.quorum is Quorum.MAJORITY
    names_this_node = authority.register(name).owner == parts.state.me
    return majority and names_this_node and authority.standing(name, parts.state.stepped_at) is Standing.NONE
