"""Commands of operators: carried out here, or handed to the node that can.

Keeps: a command is answered once, by the node that got it, within `FORWARD_LIMIT_MS`.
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
DETAILS = "details"  # what every kit can be asked: nothing is done, so nothing is told
PLACED = "placed"  # where a pool's instances are up: whoever plans says it all the time


def given(parts: NodeContext, event: CommandGiven) -> list[Effect]:
    """A command came in here from an operator."""
    request, command, user, at = event.request, event.command, event.user, event.at
    match carry_out(parts, command, at):
        case Decision(accepted, text, effects):
            return [*effects, *_told(command, text, at, user), Answer(request, accepted, text)]
        case LetKitAnswer(asked):
            return [_let_answer(parts, request, AskedKit(parts.state.me, asked, user))]
        case HandOn(to):
            onwards = Forward(request=request, command=command, user=user)
            its = parts.state.peers[to].vocabulary
            if said_to(its, onwards) is None:
                text = f"only {to} can do this, and its agent is an older version that can't "
                text += f"(vocabulary {its}, here {parts.state.speaks}): upgrade it first"
                return [Answer(request, accepted=False, text=text)]
            parts.state.forwarded[request] = ForwardedCommand(to=to, until=later(at, FORWARD_LIMIT_MS))
            return [Send(to, onwards)]


def forwarded(parts: NodeContext, sender: NodeId, message: Forward, at: Instant) -> list[Effect]:
    """A peer handed a command on to this node; it isn't handed on again."""
    match carry_out(parts, message.command, at):
        case Decision(accepted, text, effects):
            reply = Reply(request=message.request, accepted=accepted, text=text)
            return [*effects, *_told(message.command, text, at, message.user), Send(sender, reply)]
        case LetKitAnswer(asked):
            return [_let_answer(parts, message.request, AskedKit(sender, asked, message.user))]
        case HandOn(to):
            text = f"{parts.state.me} expects {to} to do this; try again in a moment"
            return [Send(sender, Reply(request=message.request, accepted=False, text=text))]


def kit_answered(parts: NodeContext, event: KitAnswered) -> list[Effect]:
    """A kit here answered an operator of this node, or of another."""
    asked = parts.state.asked_kits.pop(event.request)
    command, accepted, text = asked.command, event.accepted, event.text
    told = _told(command, f"{command.verb} {command.tag}: {text}", event.at, asked.user)
    if asked.by == parts.state.me:
        return [*told, Answer(event.request, accepted, text)]
    return [*told, Send(asked.by, Reply(request=event.request, accepted=accepted, text=text))]


def replied(parts: NodeContext, message: Reply) -> list[Effect]:
    """A peer answered; a second answer, or a late one, is nobody's any more."""
    if parts.state.forwarded.pop(message.request, None) is None:
        return []
    return [Answer(message.request, message.accepted, message.text)]


def expire(parts: NodeContext, at: Instant) -> list[Effect]:
    """Answer for peers that didn't."""
    forwarded, deadlines = parts.state.forwarded, parts.deadlines
    late = [(request, each.to) for request, each in forwarded.items() if deadlines.passed(each.until, at)]
    for request, _ in late:
        del forwarded[request]
    return [
        Answer(request, accepted=False, text=f"{to} didn't answer; see `kage status`, then try again")
        for request, to in late
    ]


def _let_answer(parts: NodeContext, request: RequestId, asked: AskedKit) -> Effect:
    parts.state.asked_kits[request], command = asked, asked.command
    return ControlKit(request, command.tag, command.verb, command.arguments)


def _told(command: Command, text: str, at: Instant, user: str) -> list[Effect]:
    if isinstance(command, AskKit) and command.verb in {DETAILS, PLACED}:
        return []
    is_maintenance = isinstance(command, Maintain)
    what = text if is_maintenance else _VERBS[type(command)]
    asked: Words = say("asked-by", what=what, user=user) if user else what
    if is_maintenance:  # which takes protection away for a time, or gives it back
        return [notify(at, Kind.MAINTENANCE, Severity.WARNING, asked, hierarchy=command.hierarchy)]
    told = say("about", what=asked, why=text)
    return [notify(at, Kind.COMMAND, Severity.INFO, told, hierarchy=command.hierarchy)]
