"""Manual fencing: an operator's confirmation (`--owner-is-off`) that a node is powered off.

Invariants:
- A confirmation is accepted only for a node that this node is waiting for and cannot reach.
- A confirmation never applies to a term of that node that this node did not know when it was given.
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
    """Return a message asking the operator to confirm that the unreachable owner is off, or "" if not needed.

    No confirmation is needed if the owner is considered lost, or is already confirmed off.
    """
    if (owner := preconditions.may_still_run(parts, name)) is None:
        return ""
    me, unattended = parts.state.me, parts.authority.register(name).unattended
    if owner not in parts.state.peers:
        cause, advice = f"{owner} was removed from the cluster", "If"
    else:
        cause = "its agent was stopped" if unattended else no_answer(owner, parts.standing_of(owner))
        advice = f"Start the agent on {owner}. Alternatively, if"
    return (
        f"{owner} owns {name} and may still be running it, but {cause}. {advice} you are certain that "
        f"the host is powered off, run on {me}: kage in-service {name} --owner-is-off {owner}"
    )


def why_not(parts: NodeContext, name: HierarchyId, said_off: NodeId) -> str:
    """Return the reason for rejecting an operator's confirmation that `node` is off, or "" to accept it."""
    register = parts.authority.register(name)
    waits_for = parts.machines[name].life.candidacy.waits_for
    ownerless_awaits_fencing = register.owner is None and waits_for is Reason.FENCING
    awaited = {register.owner, *register.suspects, *parts.authority.unheard_voters()}
    if identity_conflicts.is_new(parts.state, name):
        awaited |= parts.state.peers.keys()
    if said_off not in awaited and not ownerless_awaits_fencing:
        return f"{said_off} does not own {name} (current owner: {register.owner or 'none'})"
    if said_off == parts.state.me or parts.standing_of(said_off) is PeerStanding.ALIVE:
        return f"{said_off} is not off: its agent is responding"
    return ""


def take(parts: NodeContext, name: HierarchyId, said_off: NodeId) -> None:
    """Record an operator's confirmation that `node` is off, until the node is seen again (see `expire`)."""
    candidacy = parts.machines[name].life.candidacy
    candidacy.vouched_off = (*candidacy.vouched_off, said_off)
    candidacy.vouched_term = parts.authority.register(name).term
    parts.authority.confirm_off(said_off)


def expire(parts: NodeContext, name: HierarchyId) -> None:
    """Discard the confirmation for a node that has since won a later term.

    That node may have been running after the confirmation, although only other nodes could reach it.
    """
    candidacy = parts.machines[name].life.candidacy
    for node in candidacy.vouched_off:
        register = parts.authority.register(name)
        if register.owner == node and register.term > candidacy.vouched_term:
            preconditions.heard(parts, node)


def needed_elsewhere(parts: NodeContext, name: HierarchyId, said_off: NodeId) -> list[NodeId]:
    """Return the peers on which the operator must confirm that the replaced host of the owner `node` is off.

    These peers still use an older voter list, while this node already reaches the replacement host.
    """
    is_alive = parts.standing_of(said_off) is PeerStanding.ALIVE
    if said_off != parts.authority.register(name).owner or not is_alive:
        return []
    report, local_list = parts.reported(said_off, name), parts.state.quorum.voter_list
    if report is None or report.stance is None or report.stance.vote is not None:
        return []
    return [
        peer_name
        for peer_name, peer in parts.state.peers.items()
        if peer_name != said_off
        and peer.report
        and (peer.report.voter_list or FIRST_VOTERS).number < local_list.number
    ]
