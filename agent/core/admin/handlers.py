"""What becomes of each command, on the node that carries it out.

Keeps: a refusal says why and what to do; nothing is begun that couldn't be finished as far as is known now.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Send, Severity, notify
from agent.core.enums import Fencing, PeerStanding, Quorum, Reason, ResourceState, Trust
from agent.core.ids import HierarchyId, Instant, NodeId, RequestId, later
from agent.core.messages import (
    AskKit,
    BringInService,
    Command,
    Confirm,
    Forward,
    HierarchyReport,
    Maintain,
    Recover,
    Register,
    TakeOutOfService,
    TrustReplica,
)
from agent.core.phrases import say
from agent.core.policy import (
    in_sync_set,
    maintenance,
    manual_fence,
    preconditions,
    reachability,
    stop_failure,
)
from agent.core.policy.eligibility import candidates, trust, why_not_fit
from agent.core.policy.placement import UNREPORTED, no_answer
from agent.core.policy.reconcile import begin_move, forget_failures, remember, try_again
from agent.core.policy.replica_rules import STOPS_COUNTING
from agent.core.protocol_version import MAINTENANCE
from agent.core.resources import manual_stop
from agent.core.state import Goal, Trusting

WANTED_FOR_MS = 60_000  # a wish that can't be carried out at once is tried for so long


@dataclass(frozen=True)
class Decision:
    """What became of a command: said to whoever asked, with the effects it has here."""

    accepted: bool
    text: str
    effects: tuple[Effect, ...] = ()


@dataclass(frozen=True)
class HandOn:
    """Another node must do it."""

    to: NodeId


@dataclass(frozen=True)
class LetKitAnswer:
    """A kit here does it, and answers."""

    command: AskKit


def carry_out(parts: NodeContext, command: Command, at: Instant) -> Decision | HandOn | LetKitAnswer:
    """Do it here, or say who must."""
    if isinstance(command, Maintain):
        return _maintain(parts, command)
    if command.hierarchy not in parts.machines:
        return _refuse(f"there is no hierarchy called {command.hierarchy}")
    starts = isinstance(command, BringInService | TrustReplica)
    if starts and maintenance.stops(parts.state, command.hierarchy):
        name = command.hierarchy
        return _refuse(f"{name} is stopped for maintenance; to end that: kage maintenance off {name}")
    match command:
        case BringInService():
            return _bring_in_service(parts, command, at)
        case TakeOutOfService(hierarchy=name):
            return _take_out(parts, name, at)
        case Recover():
            return _recover(parts, command, at)
        case Confirm():
            return _confirm(parts, command, at)
        case TrustReplica():
            return _trust(parts, command, at)
        case AskKit():
            return _ask_kit(parts, command)


def _bring_in_service(parts: NodeContext, command: BringInService, at: Instant) -> Decision | HandOn:
    name, node = command.hierarchy, command.node
    me, spec = parts.state.me, parts.machines[name].spec
    register = parts.authority.register(name)
    owner = register.owner
    if (off := command.owner_is_off) is not None and (answer := _take_word(parts, name, off)) is not None:
        return answer
    if node is not None and node not in spec.nodes:
        return _refuse(f"{node} isn't one of its nodes: {', '.join(spec.nodes)}")
    if owner == me and node in {None, me} and parts.machines[name].life.leaving is not None:
        return _come_back(parts, name, at)
    if owner == me and node in {None, me} and parts.machines[name].life.trouble is not None:
        try_again(parts.machines[name])
        return _accept(f"trying again what failed of {name} on {me}")
    if owner is not None and (owner == me or _alive(parts, owner)):
        return _with_its_owner(parts, command, owner, at)
    if why := manual_fence.why_needed(parts, name):
        return _refuse(why)
    target = node or _first_fit(parts, name, at)
    if target is None:
        noted = f"{me} has recorded that {off} is off, but " if off is not None else ""
        see = "kage mirror status" if spec.replicated else "kage status"
        return _refuse(f"{noted}no node can run it; `{see}` shows why")
    if target != me:
        return HandOn(target) if _alive(parts, target) else _refuse(_no_answer(parts, target))
    return _take_here(parts, name, at)


def _take_word(parts: NodeContext, name: HierarchyId, off: NodeId) -> Decision | None:
    """That a machine is off; the answer, if nothing else is done here."""
    if others := ", ".join(manual_fence.needed_elsewhere(parts, name, off)):
        text = f"{name} starts when these nodes have recorded that the former {off} is off: {others}"
        return _accept(f"{text}. Run this command once on each of them")
    if why := manual_fence.why_not(parts, name, off):
        return _refuse(why)
    manual_fence.take(parts, name, off)
    return None


def _with_its_owner(
    parts: NodeContext, command: BringInService, owner: NodeId, at: Instant
) -> Decision | HandOn:
    """The owner runs it, or is about to: it alone can move it."""
    name, node, me = command.hierarchy, command.node, parts.state.me
    if owner != me and command.owner_is_off in parts.authority.register(name).suspects:
        return HandOn(owner)  # it waits for this word
    if node in {None, owner}:
        return _accept(f"{owner} owns {name} already")
    return _move_to(parts, name, node, at) if owner == me and node is not None else HandOn(owner)


def _take_here(parts: NodeContext, name: HierarchyId, at: Instant) -> Decision:
    effects = forget_failures(parts, name, at, say("reason-asked"))
    if why_not := why_not_fit(parts, name, at):
        return _refuse(f"{parts.state.me} can't: {why_not}")
    text, owner = say("taking", why=say("reason-asked")), parts.authority.register(name).owner
    effects.append(
        notify(
            at, Kind.OWNERSHIP_SOUGHT, Severity.INFO, text, hierarchy=name, peer=owner, reason=Reason.ASKED
        )
    )
    cluster = parts.state.cluster
    must_fence = cluster.quorum is Quorum.NONE and cluster.fencing is Fencing.REQUIRED
    if cluster.quorum is Quorum.MAJORITY or must_fence:  # it may have to wait, or lose a campaign
        parts.machines[name].life.candidacy.wanted_until = later(at, WANTED_FOR_MS)
    if not must_fence:
        effects += parts.authority.seek(name, at, trust(parts, name, at))
    return _accept(f"bringing {name} in service on {parts.state.me}", effects)


def _come_back(parts: NodeContext, name: HierarchyId, at: Instant) -> Decision:
    machine, me = parts.machines[name], parts.state.me
    if why := stop_failure.why_stuck(machine, me):
        return _refuse(why)
    machine.life.leaving = None
    effects = forget_failures(parts, name, at, say("reason-asked"))
    return _accept(f"bringing {name} in service on {me} again", effects)


def _move_to(parts: NodeContext, name: HierarchyId, node: NodeId, at: Instant) -> Decision:
    if why := stop_failure.why_stuck(parts.machines[name], parts.state.me):
        return _refuse(why)
    if not _alive(parts, node):
        return _refuse(_no_answer(parts, node))
    report = parts.reported(node, name)
    if report is None or not report.eligible:
        why, failed = report.why_not if report else UNREPORTED, _failed_tag(report)
        recover = f"; after you fix that: kage recover {failed}" if failed else ""
        return _refuse(f"{node} can't take it: {why}{recover}")
    if preconditions.keeps_running(parts, name):
        lost = preconditions.to_be_fenced(parts, name)[0]
        word = f"if {lost} is off: kage in-service {name} --owner-is-off {lost}"
        return _refuse(f"{node} couldn't start it before {lost} is fenced; {word}")
    text, effects = f"moving {name} from {parts.state.me} to {node}", list[Effect]()
    if reachability.lead(parts, name, node) < 0:  # else it would come back at once
        less = reachability.difference(parts, name, node)
        remember(parts, reachability.yielding(parts, name, f"an operator moved it, though {less}", at))
        text, effects = f"{text}, though {less}", [parts.authority.record()]
    effects += begin_move(parts, name, at, say("operator-asked"), to=node)
    return _accept(text, effects)


def _take_out(parts: NodeContext, name: HierarchyId, at: Instant) -> Decision | HandOn:
    register = parts.authority.register(name)
    if register.owner == parts.state.me:
        if why := stop_failure.why_stuck(parts.machines[name], parts.state.me):
            return _refuse(why)
        effects = begin_move(parts, name, at, say("operator-asked"), to=None, held=True)
        text = f"taking {name} out of service on {parts.state.me}"
        return _accept(text, effects)
    if register.owner is None:
        if register.held:
            return _accept(f"{name} is out of service already")
        parts.machines[name].life.candidacy.wanted_until = None
        effects = parts.authority.release(name, at, successor=None, held=True)
        return _accept(f"{name} is held out of service", effects)
    if _alive(parts, register.owner):
        return HandOn(register.owner)
    return _refuse(f"{register.owner} owns {name}, and {_no_answer(parts, register.owner)}")


def _recover(parts: NodeContext, command: Recover, at: Instant) -> Decision | HandOn:
    name, tag = command.hierarchy, command.tag
    machine, owner = parts.machines[name], parts.authority.register(name).owner
    if all(each.tag != tag for each in machine.spec.resources):
        return _refuse(f"{name} has no resource called {tag}")
    effects = forget_failures(parts, name, at, say("operator-cleared"))
    for _, life in machine.each():
        life.recoveries.clear()
    others = [] if command.here_only else [peer for peer in parts.state.peers if _needs(parts, peer, name)]
    onwards = Forward(request=RequestId(""), command=replace(command, here_only=True))  # nobody awaits it
    effects += [Send(peer, onwards) for peer in others]
    text = f"failures of {name} are cleared" + (f" here and on {', '.join(others)}" if others else "")
    left = machine.life.unremoved
    if left is not None and stop_failure.try_again(machine):
        return _accept(f"removing {left.tag} again", effects)
    if owner == parts.state.me:
        failed = [
            each.tag for each, life in machine.each() if life.failed_why and machine.life.goal is Goal.UP
        ]
        try_again(machine)
        text = f"repairing {', '.join(failed)}" if failed else f"nothing has failed here; {text}"
    return _accept(text, effects)


def _confirm(parts: NodeContext, command: Confirm, at: Instant) -> Decision | HandOn:
    name = command.hierarchy
    asked = parts.machines[name].life.candidacy.confirming
    if asked is None:
        asker = next((peer for peer in parts.state.peers if _asks(parts, peer, name)), None)
        return _refuse(f"no node waits for an answer about {name}") if asker is None else HandOn(asker)
    lost, me = asked.owner, parts.state.me
    effects = preconditions.confirmed(parts, name, at, take=command.take, by=say("operator-answered"))
    text = f"{me} takes {name} over from {lost}" if command.take else f"{me} leaves {name} to {lost}"
    return _accept(text, effects)


def _trust(parts: NodeContext, command: TrustReplica, at: Instant) -> Decision | HandOn:
    name, node, me = command.hierarchy, command.node, parts.state.me
    machine, register = parts.machines[name], parts.authority.register(name)
    if not machine.spec.replicated:
        return _refuse(f"{name} has no replicated resource")
    if node not in machine.spec.nodes:
        return _refuse(f"{node} isn't one of its nodes: {', '.join(machine.spec.nodes)}")
    if node != me:
        return HandOn(node) if _alive(parts, node) else _refuse(_no_answer(parts, node))
    if why := _against_trust(parts, register, command):
        return _refuse(why)
    trust = Trust.FIRST if command.first else Trust.FORCED
    machine.life.candidacy.trusting = Trusting(trust, later(at, WANTED_FOR_MS))
    done = _take_here(parts, name, at)
    if not done.accepted:
        machine.life.candidacy.trusting = None
        return done
    known = in_sync_set.copies(parts, name, machine.spec.replicated[0])
    lost = "" if command.first else known.costs("force", me)
    text = f"the copy of {me} is the valid one from now on" + (f"; {lost} is lost" if lost else "")
    says = say("copy-chosen-with-loss", node=me, lost=lost) if lost else say("copy-chosen", node=me)
    told = notify(at, Kind.REPLICA_TRUSTED, Severity.ALARM if lost else Severity.INFO, says, hierarchy=name)
    return _accept(f"{text}; {done.text}", (told, *done.effects))


def _against_trust(parts: NodeContext, register: Register, command: TrustReplica) -> str:
    """Why an operator's word on this node's copy isn't taken; empty if it is."""
    name, owner = register.hierarchy, register.owner
    if owner is not None and (owner == parts.state.me or _alive(parts, owner)):
        return f"{owner} runs it; first: kage out-of-service {name}"
    if why := manual_fence.why_needed(parts, name):
        return why
    verb, each = "begin" if command.first else "force", parts.machines[name].spec.replicated
    known, lose = (in_sync_set.copies(parts, name, tag) for tag in each), command.lose_writes_of
    return next(filter(None, (copies.why_not(verb, parts.state.me, lose=lose) for copies in known)), "")


def _maintain(parts: NodeContext, command: Maintain) -> Decision:
    word, state = command.word, parts.state
    what = word.hierarchy or word.node
    if word.hierarchy not in {None, *parts.machines} or word.node not in {None, *state.cluster.nodes}:
        return _refuse(f"no hierarchy or node is called {what}")
    if word.until_ms and parts.vocabulary < MAINTENANCE:
        text = (
            "not every node's agent knows of maintenance: upgrade the older ones; `kage nodes` shows versions"
        )
        return _refuse(text)
    about = (word.hierarchy, word.node)
    was_on = any((each.hierarchy, each.node) == about and each.until_ms for each in state.maintenance)
    effects = tuple(maintenance.given(parts, word))
    if not word.until_ms:
        text = f"the maintenance of {what} is over" if was_on else f"{what} isn't in maintenance"
        return _accept(text, effects)
    why = f": {word.why}" if word.why else ""
    stopped = ", and out of service meanwhile" if word.stops else ""
    text = f"{what} is in maintenance for {maintenance.span(word.until_ms - word.since_ms)}{stopped}{why}"
    return _accept(text, effects)


def _ask_kit(parts: NodeContext, command: AskKit) -> Decision | HandOn | LetKitAnswer:
    name, me = command.hierarchy, parts.state.me
    spec, owner = parts.machines[name].spec, parts.authority.register(name).owner
    if all(each.tag != command.tag for each in spec.resources):
        return _refuse(f"{name} has no resource called {command.tag}")
    node = command.node or owner
    if node is None:
        return _refuse(f"{name} isn't in service on any node; name a node")
    if node not in spec.nodes:
        return _refuse(f"{node} isn't one of its nodes: {', '.join(spec.nodes)}")
    if node != me:
        return HandOn(node) if _alive(parts, node) else _refuse(_no_answer(parts, node))
    if command.verb in {manual_stop.STOP, manual_stop.START}:
        return _alone(parts, command)
    why = _against_asking(parts, command) if command.tag in spec.replicated else ""
    return _refuse(why) if why else LetKitAnswer(command)


def _alone(parts: NodeContext, command: AskKit) -> Decision:
    """One resource is stopped or started, and the rest of its hierarchy is left as it is."""
    machine, tag, me = parts.machines[command.hierarchy], command.tag, parts.state.me
    if command.verb == manual_stop.START:
        why, text = manual_stop.start(machine, tag), f"starting {tag} on {me}"
    else:
        above = dict(command.arguments).get("above") == "yes"
        why, text = manual_stop.stop(machine, tag, above=above), f"stopping {tag} on {me}"
    return _refuse(why) if why else _accept(text, (parts.authority.record(),))


def _against_asking(parts: NodeContext, command: AskKit) -> str:
    """Why a kit here isn't asked to do something to a copy; empty if it is."""
    name, arguments = command.hierarchy, dict(command.arguments)
    leaving = parts.machines[name].life.leaving
    # Other verbs are about the disk here, whatever node their arguments name.
    node = arguments.get("node", "") if command.verb in STOPS_COUNTING else parts.state.me
    if node not in parts.machines[name].spec.nodes:
        return ""  # the kit says what is wrong with it
    if command.verb in STOPS_COUNTING and leaving is not None:
        return (
            f"{name} is moving away from {parts.state.me}, and {node} may have to take it: try again after "
            "the move"
        )
    lose = arguments.get("lose_writes_of", "").split(",")
    # Heartbeats report a filesystem only as foreign content, so the caller has asked the kits.
    filesystem_on = tuple(arguments.get("filesystem_on", "").split(","))
    known = replace(in_sync_set.copies(parts, name, command.tag), filesystem_on=filesystem_on)
    return known.why_not(command.verb, node, lose=lose)


def _asks(parts: NodeContext, peer: NodeId, name: HierarchyId) -> bool:
    report = parts.reported(peer, name)
    return _alive(parts, peer) and report is not None and report.waits_for is Reason.CONFIRMING


def _accept(text: str, effects: Iterable[Effect] = ()) -> Decision:
    return Decision(accepted=True, text=text, effects=tuple(effects))


def _refuse(text: str) -> Decision:
    return Decision(accepted=False, text=text)


def _alive(parts: NodeContext, node: NodeId) -> bool:
    return parts.standing_of(node) is PeerStanding.ALIVE


def _no_answer(parts: NodeContext, node: NodeId) -> str:
    return no_answer(node, parts.standing_of(node))


def _first_fit(parts: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
    return next((each.node for each in candidates(parts, name, at) if each.can_take), None)


def _needs(parts: NodeContext, peer: NodeId, name: HierarchyId) -> bool:
    """Has the peer something to forget or to repair?"""
    report = parts.reported(peer, name)
    if report is None or not _alive(parts, peer):
        return False
    runs_it = parts.authority.register(name).owner == peer  # and may have used up its local recoveries
    failed = any(each.state is ResourceState.OSF for each in report.resources)
    return runs_it or not report.eligible or report.yielded or failed


def _failed_tag(report: HierarchyReport | None) -> str | None:
    """What has to be fixed there; None: it isn't for that."""
    if report is None:
        return None
    failed = (each.tag for each in report.resources if each.state is ResourceState.OSF)
    return report.failed or next(failed, None)
