"""An operator's word that a machine is off: when it is needed, and when it is taken.

Keeps: the word is taken only for a machine that this node waits for and doesn't hear; it never
counts for a term of that machine which this node didn't know then.
"""

from __future__ import annotations

from agent.core import identity_conflicts
from agent.core.context import NodeContext
from agent.core.enums import PeerStanding, Reason
from agent.core.ids import HierarchyId, NodeId
from agent.core.model import FIRST_VOTERS
from agent.core.policy import preconditions
from agent.core.policy.placement import no_answer


def why_needed(parts: NodeContext, name: HierarchyId) -> str:
    """What an owner that doesn't answer may do; empty if it is lost, or off by the operator's word."""
    if (owner := preconditions.may_still_run(parts, name)) is None:
        return ""
    me, stopped = parts.state.me, parts.authority.register(name).unattended
    if owner not in parts.state.peers:
        what, start = "it was removed from the cluster", "If"
    else:
        what = "its agent was stopped" if stopped else no_answer(owner, parts.standing_of(owner))
        start = "Start the agent there; if"
    return (
        f"{owner} owns it and may still run it, but {what}. {start} that machine is "
        f"certainly off, run on {me}: kage in-service {name} --owner-is-off {owner}"
    )


def why_not(parts: NodeContext, name: HierarchyId, said_off: NodeId) -> str:
    """What speaks against the word."""
    register = parts.authority.register(name)
    waits_for = parts.machines[name].life.candidacy.waits_for
    nobodys = register.owner is None and waits_for is Reason.FENCING
    asked_about = {register.owner, *register.suspects, *parts.authority.unheard_voters()}
    if identity_conflicts.is_new(parts.state, name):
        asked_about |= parts.state.peers.keys()
    if said_off not in asked_about and not nobodys:
        return f"{said_off} doesn't own it; {register.owner or 'nobody'} does"
    if said_off == parts.state.me or parts.standing_of(said_off) is PeerStanding.ALIVE:
        return f"{said_off} isn't off: its agent answers"
    return ""


def take(parts: NodeContext, name: HierarchyId, said_off: NodeId) -> None:
    """It holds until that node is heard again, or `expire` ends it."""
    candidacy = parts.machines[name].life.candidacy
    candidacy.vouched_off = (*candidacy.vouched_off, said_off)
    candidacy.vouched_term = parts.authority.register(name).term
    parts.authority.confirm_off(said_off)


def expire(parts: NodeContext, name: HierarchyId) -> None:
    """A machine that owns a later term may have been on since, though only others heard it."""
    candidacy = parts.machines[name].life.candidacy
    for node in candidacy.vouched_off:
        register = parts.authority.register(name)
        if register.owner == node and register.term > candidacy.vouched_term:
            preconditions.heard(parts, node)


def needed_elsewhere(parts: NodeContext, name: HierarchyId, said_off: NodeId) -> list[NodeId]:
    """The peers that still go by a replaced machine that owns it, while this node hears the new one."""
    is_heard = parts.standing_of(said_off) is PeerStanding.ALIVE
    if said_off != parts.authority.register(name).owner or not is_heard:
        return []
    report, mine = parts.reported(said_off, name), parts.state.quorum.voter_list
    if report is None or report.stance is None or report.stance.vote is not None:
        return []
    return [
        each
        for each, peer in parts.state.peers.items()
        if each != said_off and peer.report and (peer.report.voter_list or FIRST_VOTERS).number < mine.number
    ]
