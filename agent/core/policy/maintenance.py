"""Maintenance mode, in which an operator suspends automatic actions for a hierarchy or a node.

A maintenance record also expires automatically, by the clock of one node. Every node stores every record and
gossips it to its peers. The newest record for a hierarchy or node wins.

Invariants:
- No resource of a hierarchy in maintenance is started, recovered, moved or stopped because of a check result
  or a lost owner. Operator commands are still executed, and so are the actions that a loss of authority
  requires.
- A node in maintenance takes over nothing from other nodes. It does restart a hierarchy that it owned last,
  for example after a reboot.
- When maintenance ends, every resource is checked before any action is taken.
- A hierarchy that an operator stopped, for maintenance or otherwise, stays stopped when it is renamed.
- Authority never depends on maintenance. A node that has not yet received a record takes over as usual.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from agent.core.context import NodeContext
from agent.core.effects import AskArbiter, Effect, Kind, Severity, notify
from agent.core.enums import PeerStanding
from agent.core.ids import HierarchyId, Instant, NodeId
from agent.core.messages import Maintenance
from agent.core.phrases import say
from agent.core.protocol_version import MAINTENANCE
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import Activity, Goal, NodeState


def of_hierarchy(state: NodeState, name: HierarchyId) -> Maintenance | None:
    """Return the active maintenance record of a hierarchy, or None."""
    return next(
        (record for record in state.maintenance if record.hierarchy == name and record.until_ms), None
    )


def of_node(state: NodeState, name: NodeId) -> Maintenance | None:
    """Return the active maintenance record of a node, or None."""
    return next((record for record in state.maintenance if record.node == name and record.until_ms), None)


def why_not(parts: NodeContext, name: HierarchyId) -> str:
    """Return a reason if this node's maintenance keeps it from taking over the hierarchy, or ""."""
    me, register = parts.state.me, parts.authority.register(name)
    if of_node(parts.state, me) is None or (register.owner or register.previous) == me:
        return ""
    return f"the node is in maintenance. To end the maintenance, run: kage maintenance off {me}"


def stops(state: NodeState, name: HierarchyId) -> bool:
    """Return whether the hierarchy must stay out of service until its maintenance ends."""
    record = of_hierarchy(state, name)
    return record is not None and record.stops


def moves_away(state: NodeState, name: HierarchyId) -> bool:
    """Return whether this node's maintenance requires moving the hierarchy to another node.

    A hierarchy that is itself in maintenance is not moved.
    """
    record = of_node(state, state.me)
    return record is not None and record.moves and of_hierarchy(state, name) is None


def given(parts: NodeContext, word: Maintenance) -> list[Effect]:
    """Store a maintenance record that an operator submitted on this node, numbered above all known ones."""
    number = 1 + max((stored.number for stored in parts.state.maintenance), default=0)
    return _keep(parts, replace(word, number=number, by=parts.state.me))


def heard(parts: NodeContext, words: Iterable[Maintenance]) -> list[Effect]:
    """Store each received maintenance record that is newer than the local one for its hierarchy or node."""
    known = {(record.hierarchy, record.node): _age(record) for record in parts.state.maintenance}
    newer = [
        record
        for record in words
        if _age(record) > known.get((record.hierarchy, record.node), (0, "", False))
    ]
    return [effect for record in newer for effect in _keep(parts, record)]


def renamed(
    parts: NodeContext, names: Iterable[tuple[HierarchyId, HierarchyId]], at: Instant
) -> list[Effect]:
    """Carry out-of-service holds and maintenance over to the new names of renamed hierarchies."""
    effects = list[Effect]()
    for old, new in sorted(names):
        never_owned = parts.authority.register(new).term == 0
        if parts.state.ownership.former[old].register.held and never_owned:
            effects += parts.authority.release(new, at, successor=None, held=True)
        if (record := of_hierarchy(parts.state, old)) is not None:
            effects += heard(parts, [replace(record, hierarchy=new)])
    return effects


def told_to_arbiter(state: NodeState, asked: AskArbiter) -> AskArbiter:
    """Add the hierarchy's newest maintenance record to an arbiter write.

    A node that is currently off may reach only the arbiter when it returns.
    """
    record = next((stored for stored in state.maintenance if stored.hierarchy == asked.hierarchy), None)
    if asked.write is None or record is None:
        return asked
    return replace(asked, write=replace(asked.write, maintenance=record))


def leaves(name: HierarchyId, owner: NodeId | None, at: Instant) -> Effect:
    """Return the alarm that this node would take over the hierarchy now if it were not in maintenance."""
    state = say("node-lost", node=owner) if owner is not None else say("not-in-service")
    text = say("left-in-maintenance", state=state, hierarchy=name)
    return notify(at, Kind.MAINTENANCE, Severity.ALARM, text, hierarchy=name, peer=owner)


def pass_time(parts: NodeContext, at: Instant) -> list[Effect]:
    """End expired maintenance, and recheck each hierarchy whose maintenance has started or ended."""
    state, effects = parts.state, list[Effect]()
    for record in tuple(state.maintenance):
        if _is_over(parts, record, at) and _ends(parts, record):
            effects += _keep(parts, replace(record, until_ms=0, why=""))
            text = say("maintenance-over", name=str(record.hierarchy or record.node))
            if record.hierarchy in {None, *parts.machines}:  # Otherwise the hierarchy has been renamed.
                effects.append(
                    notify(at, Kind.MAINTENANCE, Severity.WARNING, text, hierarchy=record.hierarchy)
                )
    for name, machine in parts.machines.items():
        in_maintenance = of_hierarchy(state, name) is not None
        if in_maintenance is not machine.life.hands_off:
            machine.life.hands_off = in_maintenance
            _look_anew(machine, at)
    return effects


def adopt(machine: HierarchyMachine, at: Instant) -> None:
    """Adopt a hierarchy in maintenance at agent start: leave its resources as they are and monitor them."""
    hierarchy = machine.life
    hierarchy.goal, hierarchy.goal_since, hierarchy.arrived, hierarchy.past.was_up = Goal.UP, at, True, True
    for spec, resource in machine.each():
        if resource.activity is not Activity.ACTIVE and not resource.stopped:
            resource.failed_why = (
                resource.failed_why or "the resource was not in service when the agent started"
            )
            resource.activity = Activity.ACTIVE if spec.check_interval_ms else resource.activity


def _keep(parts: NodeContext, word: Maintenance) -> list[Effect]:
    others = [
        stored
        for stored in parts.state.maintenance
        if (stored.hierarchy, stored.node) != (word.hierarchy, word.node)
    ]
    parts.state.maintenance[:] = [*others, word]
    return [parts.authority.record()]


def _age(word: Maintenance) -> tuple[int, str, bool]:
    """Return the sort key by which the newest maintenance record is chosen.

    Concurrent records with the same number are ordered by their originating node, so that every node picks
    the same one. An ended record is newer than its active version.
    """
    return word.number, word.by or "", not word.until_ms


def _is_over(parts: NodeContext, word: Maintenance, at: Instant) -> bool:
    """Return whether an active maintenance record has expired, or False if the wall clock is not known."""
    if not word.until_ms or (epoch_ms := parts.state.epoch_ms) is None:
        return False
    return parts.deadlines.passed(Instant(word.until_ms - epoch_ms), at)


def _ends(parts: NodeContext, word: Maintenance) -> bool:
    """Return whether this node's clock decides when the maintenance record expires.

    The node that received the operator's command decides. If that node is unreachable, the first reachable
    node that supports maintenance decides.
    """
    state = parts.state
    supports_maintenance = {name: peer.vocabulary >= MAINTENANCE for name, peer in state.peers.items()}
    reachable = (None, PeerStanding.ALIVE)  # None is the status of this node itself.
    capable = [
        node
        for node in state.cluster.nodes
        if parts.standing_of(node) in reachable and supports_maintenance.get(node, True)
    ]
    return state.me == (word.by if word.by in capable else capable[0])


def _look_anew(machine: HierarchyMachine, at: Instant) -> None:
    """Discard a running hierarchy's earlier check results and recovery counts, and schedule new checks."""
    hierarchy = machine.life
    if hierarchy.goal is not Goal.UP:
        return
    hierarchy.trouble = None
    for spec, resource in machine.each():
        resource.recoveries.clear()
        if not (hierarchy.arrived and spec.check_interval_ms):
            # Clearing the failure when maintenance ends causes the resource to be restored again.
            resource.failed_why = resource.failed_why if hierarchy.hands_off else ""
        elif resource.failed_why and resource.running is None:
            resource.activity, resource.needs_recovery = Activity.ACTIVE, False
        machine.look_again(spec.tag, at)


def span(ms: int) -> str:
    """Format a duration as "2 h 30 min" or "12 s". Durations of a minute or more are rounded to minutes."""
    if ms < 60_000:
        return f"{max(1, round(ms / 1_000))} s"
    hours, minutes = divmod(round(ms / 60_000), 60)
    return " ".join([*([f"{hours} h"] if hours else []), *([f"{minutes} min"] if minutes else [])])
