"""Manual fencing: an operator's confirmation (`--owner-is-off`) that a node is powered off.

Invariants:
- A confirmation is accepted only for a node that this node is waiting for and cannot reach.
- A confirmation never applies to a term of that node that this node did not know when it was given.
"""

from agent.core import identity_conflicts
from agent.core.authority.forced_quorum import way_out
from agent.core.context import NodeContext
from agent.core.enums import PeerStanding, Reason
from agent.core.ids import HierarchyId, NodeId
from agent.core.model import FIRST_VOTERS
from agent.core.policy.ownership import preconditions
from agent.core.policy.ownership.placement import describe_unreachable


def confirmation_request(context: NodeContext, name: HierarchyId) -> str:
    """Return a message asking the operator to confirm that the unreachable owner is off, or "" if not needed.

    No confirmation is needed if the owner is considered lost, or is already confirmed off.
    """
    if (owner := preconditions.possibly_running_owner(context, name)) is None:
        return ""
    me, unattended = context.state.me, context.authority.register(name).unattended
    if owner not in context.state.peers:
        cause, advice = f"{owner} was removed from the cluster", "If"
    else:
        cause = (
            "its agent was stopped" if unattended else describe_unreachable(owner, context.peer_status(owner))
        )
        advice = f"Start the agent on {owner}. Alternatively, if"
    problem = f"{owner} owns {name} and may still be running it, but {cause}"
    if force := way_out(context.state.cluster, context.state.peers, context.state.quorum):
        return f"{problem}, and {me} has no quorum. Start the other nodes. {force}"
    return (
        f"{problem}. {advice} you are certain that "
        f"the host is powered off, run on {me}: kage start {name} --owner-is-off {owner}"
    )


def start_obstacle(context: NodeContext, name: HierarchyId) -> str:
    """Return why required fencing keeps this owner from starting a resource, or "" if it does not."""
    if not context.awaits_fencing(name) or not (nodes := preconditions.nodes_to_fence(context, name)):
        return ""
    return (
        f"the former owner {nodes[0]} is not fenced yet. If {nodes[0]} is powered off, run: "
        f"kage start {name} --owner-is-off {nodes[0]}"
    )


def confirmation_rejection(context: NodeContext, name: HierarchyId, node: NodeId) -> str:
    """Return the reason for rejecting an operator's confirmation that `node` is off, or "" to accept it."""
    register = context.authority.register(name)
    waits_for = context.machines[name].state.candidacy.waits_for
    ownerless_awaits_fencing = register.owner is None and waits_for is Reason.FENCING
    awaited = {register.owner, *register.suspects, *context.authority.awaited_voters()}
    if identity_conflicts.is_new(context.state, name):
        awaited |= context.state.peers.keys()
    if node not in awaited and not ownerless_awaits_fencing:
        return f"{node} does not own {name} (current owner: {register.owner or 'none'})"
    if node == context.state.me or context.peer_status(node) is PeerStanding.ALIVE:
        return f"cannot record {node} as powered off: its agent is responding"
    return ""


def accept_confirmation(context: NodeContext, name: HierarchyId, node: NodeId) -> None:
    """Record an operator's confirmation that `node` is off, until the node is seen again (see `expire`)."""
    candidacy = context.machines[name].state.candidacy
    candidacy.vouched_off = (*candidacy.vouched_off, node)
    candidacy.vouched_term = context.authority.register(name).term
    context.authority.confirm_off(node)


def expire(context: NodeContext, name: HierarchyId) -> None:
    """Discard the confirmation for a node that has since won a later term.

    That node may have been running after the confirmation, although only other nodes could reach it.
    """
    candidacy = context.machines[name].state.candidacy
    for node in candidacy.vouched_off:
        register = context.authority.register(name)
        if register.owner == node and register.term > candidacy.vouched_term:
            preconditions.handle_peer_alive(context, node)


def peers_needing_confirmation(context: NodeContext, name: HierarchyId, node: NodeId) -> list[NodeId]:
    """Return the peers on which the operator must confirm that the replaced host of the owner `node` is off.

    These peers still use an older voter list, while this node already reaches the replacement host.
    """
    is_alive = context.peer_status(node) is PeerStanding.ALIVE
    if node != context.authority.register(name).owner or not is_alive:
        return []
    report, local_list = context.peer_report(node, name), context.state.quorum.voter_list
    if report is None or report.stance is None or report.stance.vote is not None:
        return []
    return [
        peer_name
        for peer_name, peer in context.state.peers.items()
        if peer_name != node
        and peer.report
        and (peer.report.voter_list or FIRST_VOTERS).number < local_list.number
    ]
