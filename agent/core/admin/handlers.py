"""Validates and executes each operator command, or determines which node or kit must execute it.

Invariants:
- A rejection states the reason and the next step.
- No operation is started if it is already known that it cannot be completed.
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

WANTED_FOR_MS = 60_000  # how long a command that cannot be executed immediately is retried


@dataclass(frozen=True)
class Decision:
    """The result of an operator's command: the response to the operator and the effects on this node."""

    accepted: bool
    text: str
    effects: tuple[Effect, ...] = ()


@dataclass(frozen=True)
class HandOn:
    """The result of a command that must be forwarded to another node."""

    to: NodeId


@dataclass(frozen=True)
class LetKitAnswer:
    """The result of a command that a local recovery kit must execute and respond to."""

    command: AskKit


def carry_out(parts: NodeContext, command: Command, at: Instant) -> Decision | HandOn | LetKitAnswer:
    """Execute or reject an operator's command, or return the node or kit that must execute it."""
    if isinstance(command, Maintain):
        return _maintain(parts, command)
    if command.hierarchy not in parts.machines:
        return _refuse(f"there is no hierarchy named {command.hierarchy}")
    starts = isinstance(command, BringInService | TrustReplica)
    if starts and maintenance.stops(parts.state, command.hierarchy):
        name = command.hierarchy
        return _refuse(
            f"{name} is stopped for maintenance. To end the maintenance, run: kage maintenance off {name}"
        )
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
    if (off := command.owner_is_off) is not None and (decision := _take_word(parts, name, off)) is not None:
        return decision
    if node is not None and node not in spec.nodes:
        return _refuse(f"{node} is not configured to run {name} (configured nodes: {', '.join(spec.nodes)})")
    if owner == me and node in {None, me} and parts.machines[name].life.leaving is not None:
        return _come_back(parts, name, at)
    if owner == me and node in {None, me} and parts.machines[name].life.trouble is not None:
        try_again(parts.machines[name])
        return _accept(f"retrying the failed resources of {name} on {me}")
    if owner is not None and (owner == me or _alive(parts, owner)):
        return _with_its_owner(parts, command, owner, at)
    if reason := manual_fence.why_needed(parts, name):
        return _refuse(reason)
    target = node or _first_fit(parts, name, at)
    if target is None:
        prefix = f"{me} has recorded that {off} is powered off, but " if off is not None else ""
        status_command = "kage mirror status" if spec.replicated else "kage status"
        return _refuse(f"{prefix}no node is eligible to run {name}. Run `{status_command}` to see why")
    if target != me:
        return HandOn(target) if _alive(parts, target) else _refuse(_no_answer(parts, target))
    return _take_here(parts, name, at)


def _take_word(parts: NodeContext, name: HierarchyId, off: NodeId) -> Decision | None:
    """Record an operator's confirmation that node `off` is powered off.

    Return the response if the command ends with this step, or None if the takeover can proceed.
    """
    if others := ", ".join(manual_fence.needed_elsewhere(parts, name, off)):
        text = (
            f"{name} will start once these nodes have recorded that the replaced host of {off} "
            f"is powered off: {others}"
        )
        return _accept(f"{text}. Run this command once on each of them")
    if reason := manual_fence.why_not(parts, name, off):
        return _refuse(reason)
    manual_fence.take(parts, name, off)
    return None


def _with_its_owner(
    parts: NodeContext, command: BringInService, owner: NodeId, at: Instant
) -> Decision | HandOn:
    """Handle `kage in-service` for a hierarchy whose owner is alive. Only the owner can move it."""
    name, node, me = command.hierarchy, command.node, parts.state.me
    if owner != me and command.owner_is_off in parts.authority.register(name).suspects:
        return HandOn(owner)  # The owner is waiting for this confirmation.
    if node in {None, owner}:
        return _accept(f"{owner} already owns {name}")
    return _move_to(parts, name, node, at) if owner == me and node is not None else HandOn(owner)


def _take_here(parts: NodeContext, name: HierarchyId, at: Instant) -> Decision:
    """Clear this node's failures and start to take over the hierarchy, if this node is eligible."""
    effects = forget_failures(parts, name, at, say("reason-asked"))
    if reason := why_not_fit(parts, name, at):
        return _refuse(f"{parts.state.me} cannot run {name}: {reason}")
    text, owner = say("taking", why=say("reason-asked")), parts.authority.register(name).owner
    effects.append(
        notify(
            at, Kind.OWNERSHIP_SOUGHT, Severity.INFO, text, hierarchy=name, peer=owner, reason=Reason.ASKED
        )
    )
    cluster = parts.state.cluster
    must_fence = cluster.quorum is Quorum.NONE and cluster.fencing is Fencing.REQUIRED
    if cluster.quorum is Quorum.MAJORITY or must_fence:  # The node may have to wait, or may lose an election.
        parts.machines[name].life.candidacy.wanted_until = later(at, WANTED_FOR_MS)
    if not must_fence:
        effects += parts.authority.seek(name, at, trust(parts, name, at))
    return _accept(f"bringing {name} into service on {parts.state.me}", effects)


def _come_back(parts: NodeContext, name: HierarchyId, at: Instant) -> Decision:
    """Cancel the release of a hierarchy that this node is stopping, so that it starts on this node again."""
    machine, me = parts.machines[name], parts.state.me
    if reason := stop_failure.why_stuck(machine, me):
        return _refuse(reason)
    machine.life.leaving = None
    effects = forget_failures(parts, name, at, say("reason-asked"))
    return _accept(f"bringing {name} back into service on {me}", effects)


def _move_to(parts: NodeContext, name: HierarchyId, node: NodeId, at: Instant) -> Decision:
    """Start a switchover of a hierarchy from this node to `node`, if that node can take it over."""
    if reason := stop_failure.why_stuck(parts.machines[name], parts.state.me):
        return _refuse(reason)
    if not _alive(parts, node):
        return _refuse(_no_answer(parts, node))
    report = parts.reported(node, name)
    if report is None or not report.eligible:
        reason, failed = report.why_not if report else UNREPORTED, _failed_tag(report)
        hint = f". After you fix the problem, run: kage recover {failed}" if failed else ""
        return _refuse(f"{node} cannot take over {name}: {reason}{hint}")
    if preconditions.keeps_running(parts, name):
        lost = preconditions.to_be_fenced(parts, name)[0]
        hint = f"If {lost} is powered off, run: kage in-service {name} --owner-is-off {lost}"
        return _refuse(f"{node} cannot start {name} until {lost} is fenced. {hint}")
    text, effects = f"moving {name} from {parts.state.me} to {node}", list[Effect]()
    # Record a move to a node that reaches fewer targets, or the hierarchy would move back immediately.
    if reachability.lead(parts, name, node) < 0:
        comparison = reachability.difference(parts, name, node)
        remember(
            parts,
            reachability.yielding(parts, name, f"an operator moved the hierarchy, although {comparison}", at),
        )
        text, effects = f"{text}, although {comparison}", [parts.authority.record()]
    effects += begin_move(parts, name, at, say("operator-asked"), to=node)
    return _accept(text, effects)


def _take_out(parts: NodeContext, name: HierarchyId, at: Instant) -> Decision | HandOn:
    register = parts.authority.register(name)
    if register.owner == parts.state.me:
        if reason := stop_failure.why_stuck(parts.machines[name], parts.state.me):
            return _refuse(reason)
        effects = begin_move(parts, name, at, say("operator-asked"), to=None, held=True)
        text = f"taking {name} out of service on {parts.state.me}"
        return _accept(text, effects)
    if register.owner is None:
        if register.held:
            return _accept(f"{name} is already out of service")
        parts.machines[name].life.candidacy.wanted_until = None
        effects = parts.authority.release(name, at, successor=None, held=True)
        return _accept(f"{name} will stay out of service until an operator starts it", effects)
    if _alive(parts, register.owner):
        return HandOn(register.owner)
    return _refuse(f"cannot stop {name} on its owner: {_no_answer(parts, register.owner)}")


def _recover(parts: NodeContext, command: Recover, at: Instant) -> Decision | HandOn:
    name, tag = command.hierarchy, command.tag
    machine, owner = parts.machines[name], parts.authority.register(name).owner
    if all(resource.tag != tag for resource in machine.spec.resources):
        return _refuse(f"{name} has no resource named {tag}")
    effects = forget_failures(parts, name, at, say("operator-cleared"))
    for _, record in machine.each():
        record.recoveries.clear()
    others = [] if command.here_only else [peer for peer in parts.state.peers if _needs(parts, peer, name)]
    # The request id is empty because no caller waits for the reply.
    relayed = Forward(request=RequestId(""), command=replace(command, here_only=True))
    effects += [Send(peer, relayed) for peer in others]
    text = f"cleared the failures of {name}" + (f" locally and on {', '.join(others)}" if others else "")
    remove_failure = machine.life.unremoved
    if remove_failure is not None and stop_failure.try_again(machine):
        return _accept(f"retrying the removal of {remove_failure.tag}", effects)
    if owner == parts.state.me:
        failed = [
            spec.tag for spec, record in machine.each() if record.failed_why and machine.life.goal is Goal.UP
        ]
        try_again(machine)
        text = f"repairing {', '.join(failed)}" if failed else f"no resource has failed on the owner; {text}"
    return _accept(text, effects)


def _confirm(parts: NodeContext, command: Confirm, at: Instant) -> Decision | HandOn:
    name = command.hierarchy
    pending = parts.machines[name].life.candidacy.confirming
    if pending is None:
        waiting = next((peer for peer in parts.state.peers if _asks(parts, peer, name)), None)
        return (
            _refuse(f"no failover of {name} is waiting for confirmation")
            if waiting is None
            else HandOn(waiting)
        )
    lost, me = pending.owner, parts.state.me
    effects = preconditions.confirmed(parts, name, at, take=command.take, by=say("operator-answered"))
    text = (
        f"{me} is taking over {name} from {lost}"
        if command.take
        else f"{me} will not take over {name} from {lost}"
    )
    return _accept(text, effects)


def _trust(parts: NodeContext, command: TrustReplica, at: Instant) -> Decision | HandOn:
    """Make the chosen node's replica authoritative and take over the hierarchy on that node."""
    name, node, me = command.hierarchy, command.node, parts.state.me
    machine, register = parts.machines[name], parts.authority.register(name)
    if not machine.spec.replicated:
        return _refuse(f"{name} has no replicated resource")
    if node not in machine.spec.nodes:
        return _refuse(
            f"{node} is not configured to run {name} (configured nodes: {', '.join(machine.spec.nodes)})"
        )
    if node != me:
        return HandOn(node) if _alive(parts, node) else _refuse(_no_answer(parts, node))
    if reason := _against_trust(parts, register, command):
        return _refuse(reason)
    trust = Trust.FIRST if command.first else Trust.FORCED
    machine.life.candidacy.trusting = Trusting(trust, later(at, WANTED_FOR_MS))
    decision = _take_here(parts, name, at)
    if not decision.accepted:
        machine.life.candidacy.trusting = None
        return decision
    replicas = in_sync_set.copies(parts, name, machine.spec.replicated[0])
    lost = "" if command.first else replicas.costs("force", me)
    text = f"the replica on {me} is now authoritative" + (f"; {lost} is lost" if lost else "")
    notice_text = say("copy-chosen-with-loss", node=me, lost=lost) if lost else say("copy-chosen", node=me)
    notice = notify(
        at, Kind.REPLICA_TRUSTED, Severity.ALARM if lost else Severity.INFO, notice_text, hierarchy=name
    )
    return _accept(f"{text}; {decision.text}", (notice, *decision.effects))


def _against_trust(parts: NodeContext, register: Register, command: TrustReplica) -> str:
    """Return why this node's replica cannot be made authoritative, or "" if it can."""
    name, owner = register.hierarchy, register.owner
    if owner is not None and (owner == parts.state.me or _alive(parts, owner)):
        return f"{name} is in service on {owner}. First run: kage out-of-service {name}"
    if reason := manual_fence.why_needed(parts, name):
        return reason
    verb, tags = "begin" if command.first else "force", parts.machines[name].spec.replicated
    replica_sets, lose = (in_sync_set.copies(parts, name, tag) for tag in tags), command.lose_writes_of
    return next(
        filter(None, (replicas.why_not(verb, parts.state.me, lose=lose) for replicas in replica_sets)), ""
    )


def _maintain(parts: NodeContext, command: Maintain) -> Decision:
    record, state = command.word, parts.state
    subject = record.hierarchy or record.node
    if record.hierarchy not in {None, *parts.machines} or record.node not in {None, *state.cluster.nodes}:
        return _refuse(f"there is no hierarchy or node named {subject}")
    if record.until_ms and parts.vocabulary < MAINTENANCE:
        text = (
            "cannot start maintenance: some nodes run an agent version that does not support it. "
            "Upgrade those nodes; `kage nodes` shows the versions"
        )
        return _refuse(text)
    key = (record.hierarchy, record.node)
    was_on = any(
        (existing.hierarchy, existing.node) == key and existing.until_ms for existing in state.maintenance
    )
    effects = tuple(maintenance.given(parts, record))
    if not record.until_ms:
        text = f"maintenance of {subject} has ended" if was_on else f"{subject} is not in maintenance"
        return _accept(text, effects)
    reason = f": {record.why}" if record.why else ""
    stopped = " and is out of service during that time" if record.stops else ""
    text = (
        f"{subject} is in maintenance for {maintenance.span(record.until_ms - record.since_ms)}"
        f"{stopped}{reason}"
    )
    return _accept(text, effects)


def _ask_kit(parts: NodeContext, command: AskKit) -> Decision | HandOn | LetKitAnswer:
    name, me = command.hierarchy, parts.state.me
    spec, owner = parts.machines[name].spec, parts.authority.register(name).owner
    if all(resource.tag != command.tag for resource in spec.resources):
        return _refuse(f"{name} has no resource named {command.tag}")
    node = command.node or owner
    if node is None:
        return _refuse(f"{name} is not in service on any node. Specify a node")
    if node not in spec.nodes:
        return _refuse(f"{node} is not configured to run {name} (configured nodes: {', '.join(spec.nodes)})")
    if node != me:
        return HandOn(node) if _alive(parts, node) else _refuse(_no_answer(parts, node))
    if command.verb in {manual_stop.STOP, manual_stop.START}:
        return _alone(parts, command)
    reason = _against_asking(parts, command) if command.tag in spec.replicated else ""
    return _refuse(reason) if reason else LetKitAnswer(command)


def _alone(parts: NodeContext, command: AskKit) -> Decision:
    """Stop or start a single resource while the rest of its hierarchy stays in service."""
    machine, tag, me = parts.machines[command.hierarchy], command.tag, parts.state.me
    if command.verb == manual_stop.START:
        reason, text = manual_stop.start(machine, tag), f"starting {tag} on {me}"
    else:
        above = dict(command.arguments).get("above") == "yes"
        reason, text = manual_stop.stop(machine, tag, above=above), f"stopping {tag} on {me}"
    return _refuse(reason) if reason else _accept(text, (parts.authority.record(),))


def _against_asking(parts: NodeContext, command: AskKit) -> str:
    """Return why a kit command on a replicated resource must be rejected, or "" if it may proceed."""
    name, arguments = command.hierarchy, dict(command.arguments)
    leaving = parts.machines[name].life.leaving
    # All other verbs apply to the local disk, regardless of the node in their arguments.
    node = arguments.get("node", "") if command.verb in STOPS_COUNTING else parts.state.me
    if node not in parts.machines[name].spec.nodes:
        return ""  # The kit reports the invalid node itself.
    if command.verb in STOPS_COUNTING and leaving is not None:
        return (
            f"{name} is moving away from {parts.state.me}, and {node} may have to take it over. "
            "Retry after the move has finished"
        )
    lose = arguments.get("lose_writes_of", "").split(",")
    # Heartbeats report a filesystem only as foreign content, so the caller has asked the kits.
    filesystem_on = tuple(arguments.get("filesystem_on", "").split(","))
    replicas = replace(in_sync_set.copies(parts, name, command.tag), filesystem_on=filesystem_on)
    return replicas.why_not(command.verb, node, lose=lose)


def _asks(parts: NodeContext, peer: NodeId, name: HierarchyId) -> bool:
    """Return whether the peer is alive and waits for an operator to confirm a failover of the hierarchy."""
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
    return next((candidate.node for candidate in candidates(parts, name, at) if candidate.can_take), None)


def _needs(parts: NodeContext, peer: NodeId, name: HierarchyId) -> bool:
    """Return whether a live peer may have failures of the hierarchy to clear or resources to repair."""
    report = parts.reported(peer, name)
    if report is None or not _alive(parts, peer):
        return False
    # The owner may have used up its local recoveries.
    is_owner = parts.authority.register(name).owner == peer
    failed = any(resource.state is ResourceState.OSF for resource in report.resources)
    return is_owner or not report.eligible or report.yielded or failed


def _failed_tag(report: HierarchyReport | None) -> str | None:
    """Return the tag of the failed resource in a peer's report, or None if no resource has failed."""
    if report is None:
        return None
    failed = (resource.tag for resource in report.resources if resource.state is ResourceState.OSF)
    return report.failed or next(failed, None)
