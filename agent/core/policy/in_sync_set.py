"""Whose copies of a hierarchy's data may be used, and who says so.

Keeps:
- the register's `in_sync` names copies that hold every acknowledged write, and no other; a copy is dropped
  from it before a write is acknowledged without it, and listed again once it is whole. Kits see to the
  first half: they go on without a copy only when that is `agreed`;
- with several replicated resources a node is in sync when its copy of each of them is;
- a node outside `in_sync` takes nothing over. Only an operator's word sets that aside, for the one node that
  he names, and that word is recorded with the takeover, by the same majority;
- a dropped copy is an alarm. An owner begins with its own copy alone, though: that of a node which is alive
  has `BACK_WITHIN_MS` to be in sync again, so that a planned move wakes nobody. The next owner, and the
  next agent, wait anew.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from agent.core.authority.contract import Standing
from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.enums import Holds, PeerStanding
from agent.core.events import CopyFound, ReplicasChanged
from agent.core.ids import HierarchyId, Instant, NodeId, Tag, later
from agent.core.messages import CopyReport
from agent.core.phrases import say
from agent.core.policy.replica_rules import Copies, Copy
from agent.core.state import Goal

BACK_WITHIN_MS = 60_000


def changed(parts: NodeContext, event: ReplicasChanged) -> list[Effect]:
    """A kit here says which copies are whole. Only the owner's word counts; kits ask until it is agreed."""
    name, at = event.hierarchy, event.at
    if name not in parts.machines or parts.authority.standing(name, at) is not Standing.HELD:
        return []
    spec, life = parts.machines[name].spec, parts.machines[name].life
    before = parts.authority.register(name).in_sync
    if not life.replicas and parts.authority.register(name).term > 1:  # the first fill has all the time
        # An owner or an agent before this one may have waited for them.
        life.awaited = {node: later(at, BACK_WITHIN_MS) for node in spec.nodes if node not in before}
    life.replicas[event.tag] = event.in_sync
    # Of a resource whose kit hasn't spoken yet nothing better is known than what the register says.
    said = [set(life.replicas.get(tag, before)) for tag in spec.replicated]
    after = tuple(node for node in spec.nodes if all(node in each for each in said))
    if not after or after == before:
        return []
    effects = parts.authority.amend(replace(parts.authority.register(name), in_sync=after))
    dropped, added = set(before).intersection(spec.nodes) - set(after), set(after) - set(before)
    is_starting = life.goal is Goal.UP and not life.arrived
    awaited = {node for node in dropped if is_starting and parts.standing_of(node) is PeerStanding.ALIVE}
    life.awaited |= {node: later(at, BACK_WITHIN_MS) for node in spec.nodes if node in awaited}
    for node in added:
        life.awaited.pop(node, None)
    changes = [say("in-sync", node=node) for node in spec.nodes if node in added]
    changes += [
        say("awaited" if node in awaited else "dropped", node=node) for node in spec.nodes if node in dropped
    ]
    changes += [say("no-copy", node=node) for node in before if node not in spec.nodes]
    if not life.arrived and any(parts.standing_of(node) is PeerStanding.LOST for node in dropped):
        changes += [
            say("about", what=each.tag, why=each.may_lose) for each in spec.resources if each.may_lose
        ]
    severity = Severity.ALARM if dropped - awaited else Severity.INFO
    text = say("clauses", clauses=changes)
    return [*effects, notify(at, Kind.REPLICAS_CHANGED, severity, text, hierarchy=name)]


def pass_time(parts: NodeContext, at: Instant) -> list[Effect]:
    """Raise the alarm for each copy that isn't back in time, where this node is still the owner."""
    effects = list[Effect]()
    for name, machine in parts.machines.items():
        awaited = machine.life.awaited
        for node in [each for each, until in awaited.items() if parts.deadlines.passed(until, at)]:
            del awaited[node]
            lacks = node in machine.spec.nodes and node not in parts.authority.register(name).in_sync
            if lacks and parts.authority.standing(name, at) is Standing.HELD:
                text = say("dropped", node=node)
                effects.append(notify(at, Kind.REPLICAS_CHANGED, Severity.ALARM, text, hierarchy=name))
    return effects


def found(parts: NodeContext, event: CopyFound) -> list[Effect]:
    """A kit here says what this node's disk holds: peers hear it, and verbs are judged by it."""
    machine = parts.machines.get(event.hierarchy)
    if machine is not None and event.copy.tag in machine.spec.replicated:
        machine.life.copies[event.copy.tag] = event.copy
    return []


def copies(parts: NodeContext, name: HierarchyId, tag: Tag) -> Copies:
    """One resource's, as this node knows them."""
    machine, register = parts.machines[name], parts.authority.register(name)
    here = {node for node in machine.spec.nodes if parts.standing_of(node) in {None, PeerStanding.ALIVE}}

    def copy(node: NodeId) -> Copy:
        if node == parts.state.me:
            told: Iterable[CopyReport] = machine.life.copies.values()
        else:
            report = parts.reported(node, name) if node in here else None
            told = report.copies if report is not None else ()
        known = next((each for each in told if each.tag == tag), CopyReport(tag=tag, holds=Holds.UNKNOWN))
        return Copy(
            node=node,
            counts=node in register.in_sync,
            holds=known.holds,
            present=node in here,
            as_of_s=known.as_of_s,
        )

    owner = register.owner if register.owner in here else None
    return Copies(hierarchy=name, tag=tag, owner=owner, each=tuple(copy(node) for node in machine.spec.nodes))


def agreed(parts: NodeContext, name: HierarchyId, nodes: tuple[NodeId, ...], at: Instant) -> bool:
    """Does whoever may own it later know that no copy but those of `nodes` may be used?"""
    if name not in parts.machines or parts.authority.standing(name, at) is not Standing.HELD:
        return False
    in_sync = parts.authority.register(name).in_sync
    return bool(in_sync) and set(in_sync) <= set(nodes) and parts.authority.agreed(name)
