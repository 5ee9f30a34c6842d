"""What becomes of a node on which a resource can't be removed: it ends itself, and only once.

Keeps:
- a move never freezes half-way: what can't be removed ends with the node, so that others may start it;
- the same resource ends a node at most once within twice `failure_timeout`, and the node remembers that over
  its reboot and its agent's restarts. So a service that fails everywhere, with a script that can't stop it,
  resets no machines in turn for ever: the second time it stays as it is, with an alarm;
- a node that has no authority any more over what it started ends itself whatever it remembers, if it can't
  remove it;
- what no agent started here ends no node: it came up with the machine, and would again, or somebody started
  it by hand, and other services needn't go down for that;
- nor does what a new configuration brought and never worked, be it a cluster's first one, unless something
  else that did has failed.
"""

from __future__ import annotations

from agent.core.authority.contract import Standing
from agent.core.context import NodeContext
from agent.core.effects import Effect, FenceMyself, Kind, Remedy, Severity, notify
from agent.core.ids import HierarchyId, Instant, NodeId, Tag, later
from agent.core.phrases import Phrase, say
from agent.core.policy.eligibility import failure
from agent.core.resources.machine import HierarchyMachine
from agent.core.state import RemedyLife, Unremoved

RECORD_LIMIT_MS = 1_000  # a disk that hasn't taken the record by then doesn't keep the node alive


def go_on(parts: NodeContext, machine: HierarchyMachine, at: Instant) -> list[Effect]:
    """What is done about a resource that can't be removed, in any way."""
    name, left = machine.spec.name, machine.life.unremoved
    if left is None or machine.life.ending:
        return []
    must_end = machine.life.past.was_up and parts.authority.standing(name, at) is Standing.NONE
    if left.stays and not must_end:
        return []
    if left.serial is None:
        if not machine.life.past.was_up and not machine.life.past.unknown:
            return _leave_it(machine, left, at, say("no-reset-not-started"))
        if not must_end and _never_worked(parts, machine, left.tag, at):
            return _leave_it(machine, left, at, say("no-reset-never-worked"))
        if not must_end and _remembered(parts, name, left.tag, at):
            return _leave_it(machine, left, at, say("no-reset-again"))
        return _remember(parts, machine, left, at)
    if parts.state.ownership.durable_serial < left.serial and not parts.deadlines.passed(
        later(left.since, RECORD_LIMIT_MS), at
    ):
        return []
    machine.life.ending = True
    return [FenceMyself(f"{left.tag} can't be removed: {left.why}")]


def try_again(machine: HierarchyMachine) -> bool:
    """An operator fixed something: remove it anew. Was there anything that stays here unremoved?"""
    life = machine.life
    if life.unremoved is None or not life.unremoved.stays or life.ending:
        return False
    life.unremoved = None
    return True


def tell_after_reboot(parts: NodeContext, at: Instant) -> list[Effect]:
    """Say once why this node was reset; nobody could read it then."""
    effects = list[Effect]()
    for each in parts.state.remedies:
        if each.told or each.remedy.hierarchy not in parts.machines:
            continue
        each.told, remedy = True, each.remedy
        text = say("was-reset", tag=remedy.tag, why=remedy.why, hierarchy=remedy.hierarchy)
        effects.append(notify(at, Kind.RESOURCE_FAILED, Severity.ALARM, text, hierarchy=remedy.hierarchy))
    return effects


def why_stuck(machine: HierarchyMachine, me: NodeId) -> str:
    """Why an operator's wish can't be done while something can't be removed here; empty if nothing is so."""
    left = machine.life.unremoved
    if not machine.life.stuck:
        return ""
    if left is None or not left.stays:
        return f"a resource can't be removed on {me}, and the node fences itself"
    return f"{left.tag} can't be removed on {me}; stop it manually there, then: kage recover {left.tag}"


def _never_worked(parts: NodeContext, machine: HierarchyMachine, tag: Tag, at: Instant) -> bool:
    """Does nobody miss it? Then only an operator's wish, or its own failure, waits for its end."""
    failed, resources = failure(parts, machine.spec.name, at), machine.life.resources
    to_blame = failed.tag if failed is not None and failed.tag in resources else tag
    # A later term tells of an earlier owner, also to a node that has lost its own state.
    untried = machine.life.past.untried and parts.authority.register(machine.spec.name).term <= 1
    added = resources[tag].added and resources[to_blame].added
    return (untried or added) and not parts.state.departing


def _remembered(parts: NodeContext, name: HierarchyId, tag: Tag, at: Instant) -> bool:
    known = [each for each in parts.state.remedies if (each.remedy.hierarchy, each.remedy.tag) == (name, tag)]
    return any(not parts.deadlines.passed(each.until, at) for each in known)


def _remember(parts: NodeContext, machine: HierarchyMachine, left: Unremoved, at: Instant) -> list[Effect]:
    name = machine.spec.name
    remedy = Remedy(hierarchy=name, tag=left.tag, why=left.why)
    others = [each for each in parts.state.remedies if at < each.until and each.remedy.tag != left.tag]
    until = later(at, 2 * machine.spec.failure_timeout_ms)
    parts.state.remedies[:] = [*others, RemedyLife(remedy, until, told=True)]
    record = parts.authority.record()
    left.serial = record.serial
    text = say("unremoved", tag=left.tag, why=left.why)
    return [record, machine.notify(at, Kind.FENCING_MYSELF, Severity.ALARM, text, tag=left.tag)]


def _leave_it(machine: HierarchyMachine, left: Unremoved, at: Instant, why: Phrase) -> list[Effect]:
    left.stays = True
    text = say("unremoved-stays", tag=left.tag, why=left.why, no_reset=why, hierarchy=machine.spec.name)
    return [machine.notify(at, Kind.NOWHERE_TO_GO, Severity.ALARM, text, tag=left.tag)]
