"""Maintenance: an operator's word that nothing is done by itself about a hierarchy, or with a node.

It ends by itself, too, by one node's clock. Every node keeps every word and tells it on; the newest on a
thing counts. Keeps:
- nothing of a hierarchy in maintenance is started, repaired, moved or stopped for what checks find, or as its
  owner is gone. What an operator asks for is done; so is what lost authority demands;
- a node in maintenance takes nothing over from others. What it had last it starts again, say after a reboot;
- once it is over, everything is checked before anything is done;
- what an operator stopped, for maintenance or not, stays stopped under another name.
Nobody's authority rests on it: a node that hasn't heard of it yet takes over as ever.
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
    """The word in force on a hierarchy."""
    return next((each for each in state.maintenance if each.hierarchy == name and each.until_ms), None)


def of_node(state: NodeState, name: NodeId) -> Maintenance | None:
    """The word in force on a node."""
    return next((each for each in state.maintenance if each.node == name and each.until_ms), None)


def why_not(parts: NodeContext, name: HierarchyId) -> str:
    """What maintenance of this node has against its taking a hierarchy; empty: nothing."""
    me, register = parts.state.me, parts.authority.register(name)
    if of_node(parts.state, me) is None or (register.owner or register.previous) == me:
        return ""
    return f"it is in maintenance; to end that: kage maintenance off {me}"


def stops(state: NodeState, name: HierarchyId) -> bool:
    """Is it out of service until its maintenance is over?"""
    word = of_hierarchy(state, name)
    return word is not None and word.stops


def moves_away(state: NodeState, name: HierarchyId) -> bool:
    """Shall another node get it from this one?"""
    word = of_node(state, state.me)
    return word is not None and word.moves and of_hierarchy(state, name) is None


def given(parts: NodeContext, word: Maintenance) -> list[Effect]:
    """An operator's word came in here."""
    number = 1 + max((each.number for each in parts.state.maintenance), default=0)
    return _keep(parts, replace(word, number=number, by=parts.state.me))


def heard(parts: NodeContext, words: Iterable[Maintenance]) -> list[Effect]:
    """A peer told what it knows."""
    known = {(each.hierarchy, each.node): _age(each) for each in parts.state.maintenance}
    news = [each for each in words if _age(each) > known.get((each.hierarchy, each.node), (0, "", False))]
    return [effect for each in news for effect in _keep(parts, each)]


def renamed(
    parts: NodeContext, names: Iterable[tuple[HierarchyId, HierarchyId]], at: Instant
) -> list[Effect]:
    """Another configuration is in force: what was said of the old names holds for the new ones."""
    effects = list[Effect]()
    for old, new in sorted(names):
        never_owned = parts.authority.register(new).term == 0
        if parts.state.ownership.former[old].register.held and never_owned:
            effects += parts.authority.release(new, at, successor=None, held=True)
        if (word := of_hierarchy(parts.state, old)) is not None:
            effects += heard(parts, [replace(word, hierarchy=new)])
    return effects


def told_to_arbiter(state: NodeState, asked: AskArbiter) -> AskArbiter:
    """With the newest word on the hierarchy: a node that is off may hear nobody else when it is back."""
    word = next((each for each in state.maintenance if each.hierarchy == asked.hierarchy), None)
    if asked.write is None or word is None:
        return asked
    return replace(asked, write=replace(asked.write, maintenance=word))


def leaves(name: HierarchyId, owner: NodeId | None, at: Instant) -> Effect:
    """This node would take it now, were there no maintenance."""
    state = say("node-lost", node=owner) if owner is not None else say("not-in-service")
    text = say("left-in-maintenance", state=state, hierarchy=name)
    return notify(at, Kind.MAINTENANCE, Severity.ALARM, text, hierarchy=name, peer=owner)


def pass_time(parts: NodeContext, at: Instant) -> list[Effect]:
    """End what is over; and where it has begun or ended, let checks say how things are."""
    state, effects = parts.state, list[Effect]()
    for word in tuple(state.maintenance):
        if _is_over(parts, word, at) and _ends(parts, word):
            effects += _keep(parts, replace(word, until_ms=0, why=""))
            text = say("maintenance-over", name=str(word.hierarchy or word.node))
            if word.hierarchy in {None, *parts.machines}:  # else it has another name
                effects.append(notify(at, Kind.MAINTENANCE, Severity.WARNING, text, hierarchy=word.hierarchy))
    for name, machine in parts.machines.items():
        hands_off = of_hierarchy(state, name) is not None
        if hands_off is not machine.life.hands_off:
            machine.life.hands_off = hands_off
            _look_anew(machine, at)
    return effects


def adopt(machine: HierarchyMachine, at: Instant) -> None:
    """An agent that starts in maintenance leaves what it finds as it is, and has it checked from now on."""
    life = machine.life
    life.goal, life.goal_since, life.arrived, life.past.was_up = Goal.UP, at, True, True
    for spec, each in machine.each():
        if each.activity is not Activity.ACTIVE and not each.stopped:
            each.failed_why = each.failed_why or "it wasn't in service when this agent started"
            each.activity = Activity.ACTIVE if spec.check_interval_ms else each.activity


def _keep(parts: NodeContext, word: Maintenance) -> list[Effect]:
    others = [
        each for each in parts.state.maintenance if (each.hierarchy, each.node) != (word.hierarchy, word.node)
    ]
    parts.state.maintenance[:] = [*others, word]
    return [parts.authority.record()]


def _age(word: Maintenance) -> tuple[int, str, bool]:
    """Of two words of one number both are new: the same one counts everywhere. Each one's end is newer."""
    return word.number, word.by or "", not word.until_ms


def _is_over(parts: NodeContext, word: Maintenance, at: Instant) -> bool:
    """Has it just ended? Not while nobody has read the clock."""
    if not word.until_ms or (epoch_ms := parts.state.epoch_ms) is None:
        return False
    return parts.deadlines.passed(Instant(word.until_ms - epoch_ms), at)


def _ends(parts: NodeContext, word: Maintenance) -> bool:
    """Does this node's clock count? That of the node that was told does; if it isn't heard, the first one."""
    state = parts.state
    knows = {name: peer.vocabulary >= MAINTENANCE for name, peer in state.peers.items()}
    heard = (None, PeerStanding.ALIVE)  # None: this node
    able = [
        each for each in state.cluster.nodes if parts.standing_of(each) in heard and knows.get(each, True)
    ]
    return state.me == (word.by if word.by in able else able[0])


def _look_anew(machine: HierarchyMachine, at: Instant) -> None:
    """What was found before says nothing any more."""
    life = machine.life
    if life.goal is not Goal.UP:
        return
    life.trouble = None
    for spec, each in machine.each():
        each.recoveries.clear()
        if not (life.arrived and spec.check_interval_ms):
            each.failed_why = each.failed_why if life.hands_off else ""  # and it is restored again
        elif each.failed_why and each.running is None:
            each.activity, each.needs_recovery = Activity.ACTIVE, False
        machine.look_again(spec.tag, at)


def span(ms: int) -> str:
    """Rounded to minutes, if there are any: "2 h 30 min", "12 s"."""
    if ms < 60_000:
        return f"{max(1, round(ms / 1_000))} s"
    hours, minutes = divmod(round(ms / 60_000), 60)
    return " ".join([*([f"{hours} h"] if hours else []), *([f"{minutes} min"] if minutes else [])])
