"""Maintenance of a hierarchy's in-sync set, the nodes whose replicas may be used after a takeover.

Invariants:
- The register's `in_sync` lists only replicas that hold every acknowledged write. A replica is removed from
  the set before a write is acknowledged without it, and added again once it is complete. The kits enforce the
  first half: they continue without a replica only after `is_committed` confirms the removal.
- An owner whose grants are overdue removes no replica. It may be able to send but not receive, and would
  then disqualify the standby that has to take over.
- If a hierarchy has several replicated resources, a node is in sync only when all of its replicas are.
- A node outside `in_sync` does not take over. Only an operator can override this, for one named node, and the
  same majority records the override together with the takeover.
- Removing a replica from the set raises an alarm. However, a new owner starts with only its own replica, so
  the replica of a live node has `RESYNC_GRACE_MS` to return to the set. A planned switchover therefore raises
  no alarm. The grace period restarts with each new owner and each agent restart.
"""

from collections.abc import Iterable
from dataclasses import replace

from agent.core.authority.contract import AuthorityStatus
from agent.core.context import NodeContext
from agent.core.effects import Effect, Kind, Severity, notify
from agent.core.enums import Holds, PeerStanding, Quorum
from agent.core.events import CopyFound, ReplicasChanged
from agent.core.ids import HierarchyId, Instant, NodeId, Tag, later
from agent.core.messages import ReplicaReport
from agent.core.policy.replicas import generations
from agent.core.policy.replicas.replica_rules import Replica, ReplicaSet
from agent.core.state import Goal
from agent.core.text.phrases import message

RESYNC_GRACE_MS = 60_000


def handle_replicas_changed(context: NodeContext, event: ReplicasChanged) -> list[Effect]:
    """Update the register's in-sync set from a local kit's report of which replicas are in sync.

    The report is ignored unless this node has authority. Kits repeat the report until the change is
    committed.
    """
    name, at = event.hierarchy, event.at
    if name not in context.machines or context.authority.status(name, at) is not AuthorityStatus.HELD:
        return []
    spec, hierarchy = context.machines[name].spec, context.machines[name].state
    before = context.authority.register(name).in_sync
    if not set(before) <= set(event.in_sync) and _are_grants_overdue(context, name, at):
        return []
    # The initial resync, in term 1, has no time limit.
    if not hierarchy.replicas and context.authority.register(name).term > 1:
        # A previous owner, or a previous run of this agent, may have been waiting for these replicas.
        hierarchy.awaited = {node: later(at, RESYNC_GRACE_MS) for node in spec.nodes if node not in before}
    hierarchy.replicas[event.tag] = event.in_sync
    # For a resource whose kit has not reported yet, the register is the best information available.
    per_resource = [set(hierarchy.replicas.get(tag, before)) for tag in spec.replicated]
    after = tuple(node for node in spec.nodes if all(node in nodes for nodes in per_resource))
    if not after or after == before:
        return []
    register = context.authority.register(name)
    recorded = generations.restrict_to(register.generations, after)
    effects = context.authority.update_register(replace(register, in_sync=after, generations=recorded))
    dropped, added = set(before).intersection(spec.nodes) - set(after), set(after) - set(before)
    is_starting = hierarchy.goal is Goal.UP and not hierarchy.arrived
    awaited = {node for node in dropped if is_starting and context.peer_status(node) is PeerStanding.ALIVE}
    hierarchy.awaited |= {node: later(at, RESYNC_GRACE_MS) for node in spec.nodes if node in awaited}
    for node in added:
        hierarchy.awaited.pop(node, None)
    changes = [message("in-sync", node=node) for node in spec.nodes if node in added]
    changes += [
        message("awaited" if node in awaited else "dropped", node=node)
        for node in spec.nodes
        if node in dropped
    ]
    changes += [message("no-copy", node=node) for node in before if node not in spec.nodes]
    if not hierarchy.arrived and any(context.peer_status(node) is PeerStanding.LOST for node in dropped):
        changes += [
            message("about", what=resource.tag, why=resource.may_lose)
            for resource in spec.resources
            if resource.may_lose
        ]
    severity = Severity.ALARM if dropped - awaited else Severity.INFO
    text = message("clauses", clauses=changes)
    return [*effects, notify(at, Kind.REPLICAS_CHANGED, severity, text, hierarchy=name)]


def _are_grants_overdue(context: NodeContext, name: HierarchyId, at: Instant) -> bool:
    """Return whether the lease has not been renewed for half its duration and two heartbeat intervals."""
    cluster = context.state.cluster
    if cluster.quorum is not Quorum.MAJORITY:
        return False
    grant_ms, interval_ms = cluster.heartbeat.dead_after_ms, cluster.heartbeat.interval_ms
    remaining_ms = context.authority.safe_until(name) - cluster.margin_ms - at
    return remaining_ms < min(grant_ms // 2, grant_ms - 2 * interval_ms)


def expire_grace(context: NodeContext, name: HierarchyId, at: Instant) -> list[Effect]:
    """Raise an alarm on the owner for each replica that is not back in sync after its grace period."""
    machine, effects = context.machines[name], list[Effect]()
    awaited = machine.state.awaited
    for node in [peer for peer, until in awaited.items() if context.deadlines.passed(until, at)]:
        del awaited[node]
        is_stale = node in machine.spec.nodes and node not in context.authority.register(name).in_sync
        if is_stale and context.authority.status(name, at) is AuthorityStatus.HELD:
            text = message("dropped", node=node)
            effects.append(notify(at, Kind.REPLICAS_CHANGED, Severity.ALARM, text, hierarchy=name))
    return effects


def handle_replica_report(context: NodeContext, event: CopyFound) -> list[Effect]:
    """Store a local kit's report of this node's replica, for heartbeats and for validating commands."""
    machine = context.machines.get(event.hierarchy)
    if machine is not None and event.copy.tag in machine.spec.replicated:
        machine.state.copies[event.copy.tag] = event.copy
    return []


def replica_set(context: NodeContext, name: HierarchyId, tag: Tag) -> ReplicaSet:
    """Return the state of every node's replica of one resource, as far as this node knows it."""
    machine, register = context.machines[name], context.authority.register(name)
    reachable = {
        node for node in machine.spec.nodes if context.peer_status(node) in {None, PeerStanding.ALIVE}
    }

    def replica_on(node: NodeId) -> Replica:
        if node == context.state.me:
            reports: Iterable[ReplicaReport] = generations.local_reports(context, name)
        else:
            report = context.peer_report(node, name) if node in reachable else None
            reports = report.copies if report is not None else ()
        latest = next(
            (entry for entry in reports if entry.tag == tag), ReplicaReport(tag=tag, holds=Holds.UNKNOWN)
        )
        return Replica(
            node=node,
            in_sync=node in register.in_sync and not latest.outdated,
            holds=latest.holds,
            reachable=node in reachable,
            as_of_s=latest.as_of_s,
        )

    owner = register.owner if register.owner in reachable else None
    return ReplicaSet(
        hierarchy=name,
        tag=tag,
        owner=owner,
        replicas=tuple(replica_on(node) for node in machine.spec.nodes),
        listed_in_sync=register.in_sync,
    )


def is_committed(context: NodeContext, name: HierarchyId, nodes: tuple[NodeId, ...], at: Instant) -> bool:
    """Return whether the in-sync set is a subset of `nodes` and committed, so that later owners know it.

    Return False unless this node has authority over the hierarchy.
    """
    if name not in context.machines or context.authority.status(name, at) is not AuthorityStatus.HELD:
        return False
    in_sync = context.authority.register(name).in_sync
    is_durable = context.authority.is_committed(name) or generations.is_only_change(context, name)
    return bool(in_sync) and set(in_sync) <= set(nodes) and is_durable
