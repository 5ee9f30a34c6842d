"""The shortened startup wait of a hierarchy's last owner, for example after its host has rebooted.

A starting node waits `startup_grace` for silent peers, because they may be running the hierarchy or be ranked
before this node. Neither applies to a last owner that reaches a majority: it is ranked first, and the votes
reveal any later owner. It therefore waits only as long as a running node does before it declares a peer lost.
That time lets a running peer report a stray, maintenance or this node's removal from the cluster.

Invariants:
- The last owner ends its wait `dead_after` after it has reached a majority of the voters, provided that every
  live peer has reported its probes.
- The full wait applies if fencing is required or outstanding, because a silent peer may only be booting, and
  if this node has self-fenced for one of the hierarchy's resources, because a peer may do better. It
  also applies if a replica is on a copied volume, because a booting peer may have the original.
- Only the wait is shortened. Eligibility and the election still reject a stale replica and a missed
  configuration change.
"""

from agent.core.context import NodeContext
from agent.core.enums import Fencing, PeerStanding, Quorum
from agent.core.ids import FOREVER, HierarchyId, Instant, later
from agent.core.policy.replicas import generations


def resumes_at(context: NodeContext, name: HierarchyId) -> Instant:
    """Return when this node, as the last owner, stops waiting for silent peers, or FOREVER if it does not."""
    state, register = context.state, context.authority.register(name)
    is_last_owner = register.owner is None and register.successor is None and register.previous == state.me
    if not is_last_owner or state.cluster.quorum is not Quorum.MAJORITY or _needs_full_wait(context, name):
        return FOREVER
    reached_at = [context.machines[name].state.begun]
    for node, peer in state.peers.items():
        if peer.standing is PeerStanding.ALIVE:
            if (report := context.peer_report(node, name)) is None or not report.probed:
                return FOREVER
            reached_at.append(peer.since)
    arbiter = state.quorum.seats[name].arbiter
    if arbiter.read and not arbiter.trouble:
        reached_at.append(arbiter.seen_at)
    majority = state.cluster.voters // 2 + 1
    if len(reached_at) < majority:
        return FOREVER
    return later(max(reached_at[0], sorted(reached_at)[majority - 1]), state.cluster.heartbeat.dead_after_ms)


def _needs_full_wait(context: NodeContext, name: HierarchyId) -> bool:
    state = context.state
    return (
        state.cluster.fencing is Fencing.REQUIRED
        or bool(context.authority.register(name).suspects)
        or bool(generations.copied_replicas(context, name))
        or any(record.remedy.hierarchy == name and not record.forgiven for record in state.remedies)
    )
