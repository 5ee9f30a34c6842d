"""Routes each operator command to the node that can execute it, and routes the response back.

Invariant: the node that received a command responds to it exactly once, within `FORWARD_TIMEOUT_MS`.
"""

from __future__ import annotations

from agent.core.admin.handlers import Decision, HandOn, LetKitAnswer, carry_out
from agent.core.context import NodeContext
from agent.core.effects import Answer, ControlKit, Effect, Kind, Send, Severity, notify
from agent.core.events import CommandGiven, KitAnswered
from agent.core.ids import Instant, NodeId, RequestId, later
from agent.core.messages import (
    AskKit,
    BringInService,
    Command,
    Confirm,
    Forward,
    Maintain,
    Recover,
    Reply,
    TakeOutOfService,
    TrustReplica,
)
from agent.core.phrases import Words, say
from agent.core.protocol_version import said_to
from agent.core.state import AskedKit, ForwardedCommand

FORWARD_LIMIT_MS = 5_000
_VERBS: dict[type[Command], str] = {
    BringInService: "in-service",
    TakeOutOfService: "out-of-service",
    Recover: "recover",
    Confirm: "confirm",
    TrustReplica: "mirror",
    AskKit: "kit",
    Maintain: "maintenance",
}
DETAILS = "details"  # a read-only query that every kit supports, so no notice is emitted for it
PLACED = "placed"  # the coordinator's periodic list of a pool's running instances, too frequent for a notice


def given(parts: NodeContext, event: CommandGiven) -> list[Effect]:
    """Execute, delegate or forward a command that an operator sent to this node."""
    request, command, user, at = event.request, event.command, event.user, event.at
    match carry_out(parts, command, at):
        case Decision(accepted, text, effects):
            return [*effects, *_told(command, text, at, user), Answer(request, accepted, text)]
        case LetKitAnswer(kit_command):
            return [_let_answer(parts, request, AskedKit(parts.state.me, kit_command, user))]
        case HandOn(to):
            forward = Forward(request=request, command=command, user=user)
            peer_version = parts.state.peers[to].vocabulary
            if said_to(peer_version, forward) is None:
                text = f"this command must run on {to}, whose agent is too old (protocol version "
                text += f"{peer_version}; this node has {parts.state.speaks}). Upgrade that agent first"
                return [Answer(request, accepted=False, text=text)]
            parts.state.forwarded[request] = ForwardedCommand(to=to, until=later(at, FORWARD_LIMIT_MS))
            return [Send(to, forward)]


def forwarded(parts: NodeContext, sender: NodeId, message: Forward, at: Instant) -> list[Effect]:
    """Execute a command that a peer forwarded to this node. A command is never forwarded a second time."""
    match carry_out(parts, message.command, at):
        case Decision(accepted, text, effects):
            reply = Reply(request=message.request, accepted=accepted, text=text)
            return [*effects, *_told(message.command, text, at, message.user), Send(sender, reply)]
        case LetKitAnswer(kit_command):
            return [_let_answer(parts, message.request, AskedKit(sender, kit_command, message.user))]
        case HandOn(to):
            text = (
                f"the command was forwarded to {parts.state.me}, which expects {to} to execute it. "
                "Retry in a moment"
            )
            return [Send(sender, Reply(request=message.request, accepted=False, text=text))]


def kit_answered(parts: NodeContext, event: KitAnswered) -> list[Effect]:
    """Deliver a local kit's response to the operator, directly or through the node that forwarded it."""
    pending = parts.state.asked_kits.pop(event.request)
    command, accepted, text = pending.command, event.accepted, event.text
    notices = _told(command, f"{command.verb} {command.tag}: {text}", event.at, pending.user)
    if pending.by == parts.state.me:
        return [*notices, Answer(event.request, accepted, text)]
    return [*notices, Send(pending.by, Reply(request=event.request, accepted=accepted, text=text))]


def replied(parts: NodeContext, message: Reply) -> list[Effect]:
    """Deliver a peer's reply to the waiting operator. Ignore a duplicate or late reply."""
    if parts.state.forwarded.pop(message.request, None) is None:
        return []
    return [Answer(message.request, message.accepted, message.text)]


def expire(parts: NodeContext, at: Instant) -> list[Effect]:
    """Respond with an error to each forwarded command whose reply has timed out."""
    pending, deadlines = parts.state.forwarded, parts.deadlines
    timed_out = [
        (request, command.to) for request, command in pending.items() if deadlines.passed(command.until, at)
    ]
    for request, _ in timed_out:
        del pending[request]
    return [
        Answer(
            request,
            accepted=False,
            text=f"timed out waiting for {to} to respond. Check `kage status`, then retry",
        )
        for request, to in timed_out
    ]


def _let_answer(parts: NodeContext, request: RequestId, asked: AskedKit) -> Effect:
    parts.state.asked_kits[request], command = asked, asked.command
    return ControlKit(request, command.tag, command.verb, command.arguments)


def _told(command: Command, text: str, at: Instant, user: str) -> list[Effect]:
    """Return the notice that records an operator's command in the event log, if the command needs one."""
    if isinstance(command, AskKit) and command.verb in {DETAILS, PLACED}:
        return []
    is_maintenance = isinstance(command, Maintain)
    subject = text if is_maintenance else _VERBS[type(command)]
    attributed: Words = say("asked-by", what=subject, user=user) if user else subject
    if is_maintenance:  # Maintenance suspends or restores protection, so it is a warning.
        return [notify(at, Kind.MAINTENANCE, Severity.WARNING, attributed, hierarchy=command.hierarchy)]
    notice_text = say("about", what=attributed, why=text)
    return [notify(at, Kind.COMMAND, Severity.INFO, notice_text, hierarchy=command.hierarchy)]
