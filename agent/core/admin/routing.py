"""Routes each operator command to the node that can execute it, and routes the response back.

Invariant: the node that received a command responds to it exactly once, within `FORWARD_TIMEOUT_MS`.
"""

from agent.core.admin.handlers import Decision, DelegateToKit, ForwardTo, execute_command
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
    Restart,
    TakeOutOfService,
    TrustReplica,
)
from agent.core.protocol_version import downgrade_message
from agent.core.state import ForwardedCommand, PendingKitRequest
from agent.core.text.phrases import Text, message

FORWARD_TIMEOUT_MS = 5_000
_VERBS: dict[type[Command], str] = {
    BringInService: "in-service",
    TakeOutOfService: "out-of-service",
    Restart: "restart",
    Recover: "recover",
    Confirm: "confirm",
    TrustReplica: "mirror",
    AskKit: "kit",
    Maintain: "maintenance",
}
DETAILS = "details"  # a read-only query that every kit supports, so no notice is emitted for it
PLACED = "placed"  # the coordinator's periodic list of a pool's running instances, too frequent for a notice


def handle_command(context: NodeContext, event: CommandGiven) -> list[Effect]:
    """Execute, delegate or forward a command that an operator sent to this node."""
    request, command, user, at = event.request, event.command, event.user, event.at
    match execute_command(context, command, at):
        case Decision(accepted, text, effects):
            return [*effects, *_command_notices(command, text, at, user), Answer(request, accepted, text)]
        case DelegateToKit(kit_command):
            return [
                _delegate_to_kit(context, request, PendingKitRequest(context.state.me, kit_command, user))
            ]
        case ForwardTo(to):
            forward = Forward(request=request, command=command, user=user)
            peer_version = context.state.peers[to].vocabulary
            if downgrade_message(peer_version, forward) is None:
                text = f"this command must run on {to}, whose agent is too old (protocol version "
                text += f"{peer_version}; this node has {context.state.speaks}). Upgrade that agent first"
                return [Answer(request, accepted=False, text=text)]
            context.state.forwarded[request] = ForwardedCommand(to=to, until=later(at, FORWARD_TIMEOUT_MS))
            return [Send(to, forward)]


def handle_forward(context: NodeContext, sender: NodeId, message: Forward, at: Instant) -> list[Effect]:
    """Execute a command that a peer forwarded to this node. A command is never forwarded a second time."""
    match execute_command(context, message.command, at):
        case Decision(accepted, text, effects):
            reply = Reply(request=message.request, accepted=accepted, text=text)
            return [*effects, *_command_notices(message.command, text, at, message.user), Send(sender, reply)]
        case DelegateToKit(kit_command):
            return [
                _delegate_to_kit(
                    context, message.request, PendingKitRequest(sender, kit_command, message.user)
                )
            ]
        case ForwardTo(to):
            text = (
                f"the command was forwarded to {context.state.me}, which did not execute "
                f"it because it considers {to} responsible. "
                "Retry in a moment"
            )
            return [Send(sender, Reply(request=message.request, accepted=False, text=text))]


def handle_kit_response(context: NodeContext, event: KitAnswered) -> list[Effect]:
    """Deliver a local kit's response to the operator, directly or through the node that forwarded it."""
    pending = context.state.asked_kits.pop(event.request)
    command, accepted, text = pending.command, event.accepted, event.text
    notices = _command_notices(command, f"{command.verb} {command.tag}: {text}", event.at, pending.user)
    if pending.by == context.state.me:
        return [*notices, Answer(event.request, accepted, text)]
    return [*notices, Send(pending.by, Reply(request=event.request, accepted=accepted, text=text))]


def handle_reply(context: NodeContext, message: Reply) -> list[Effect]:
    """Deliver a peer's reply to the waiting operator. Ignore a duplicate or late reply."""
    if context.state.forwarded.pop(message.request, None) is None:
        return []
    return [Answer(message.request, message.accepted, message.text)]


def expire_forwarded(context: NodeContext, at: Instant) -> list[Effect]:
    """Respond with an error to each forwarded command whose reply has timed out."""
    pending, deadlines = context.state.forwarded, context.deadlines
    timed_out = [
        (request, command.to) for request, command in pending.items() if deadlines.passed(command.until, at)
    ]
    for request, _ in timed_out:
        del pending[request]
    return [
        Answer(
            request,
            accepted=False,
            text=f"timed out waiting for {to}, which may still execute the command",
            timed_out=True,
        )
        for request, to in timed_out
    ]


def _delegate_to_kit(context: NodeContext, request: RequestId, pending: PendingKitRequest) -> Effect:
    context.state.asked_kits[request], command = pending, pending.command
    return ControlKit(request, command.tag, command.verb, command.arguments)


def _command_notices(command: Command, text: str, at: Instant, user: str) -> list[Effect]:
    """Return the notice that records an operator's command in the event log, if the command needs one."""
    if isinstance(command, AskKit) and command.verb in {DETAILS, PLACED}:
        return []
    is_maintenance = isinstance(command, Maintain)
    subject = text if is_maintenance else _VERBS[type(command)]
    attributed: Text = message("asked-by", what=subject, user=user) if user else subject
    if is_maintenance:  # Maintenance suspends or restores protection, so it is a warning.
        return [notify(at, Kind.MAINTENANCE, Severity.WARNING, attributed, hierarchy=command.hierarchy)]
    notice_text = message("about", what=attributed, why=text)
    return [notify(at, Kind.COMMAND, Severity.INFO, notice_text, hierarchy=command.hierarchy)]
