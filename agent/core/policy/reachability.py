"""A hierarchy goes to a node that reaches more of what it needs: a load balancer's members, a database.

In a VPC no interface loses its carrier, so only what answers tells that a node is cut off at its back. Every
node that may run a hierarchy counts the same targets, in service or not, and says how many it reaches. Keeps:
- the owner gives it to a fit node only when that has reached more for CALM_MS without a break: nodes notice
  one death up to 2 s apart. What no node reaches moves nothing;
- what isn't known is no number, and numbers of unlike targets aren't compared;
- a node gives it away so once within `failure_timeout`, and meanwhile gets it back only where it is needed
  or asked for.
"""

from __future__ import annotations

from collections.abc import Collection

from agent.core.context import NodeContext
from agent.core.effects import Failure
from agent.core.events import ReachFound
from agent.core.ids import HierarchyId, Instant, NodeId, later
from agent.core.messages import Reach

CALM_MS = 5_000


def found(parts: NodeContext, event: ReachFound) -> None:
    """Kits here have counted."""
    if event.hierarchy in parts.machines:
        parts.machines[event.hierarchy].life.reach = event.reach


def compare(parts: NodeContext, name: HierarchyId, fit: Collection[NodeId], at: Instant) -> None:
    """Note since when which of these nodes reach more; to be called in every step, or a break is missed."""
    life = parts.machines[name].life
    ahead = [node for node in fit if lead(parts, name, node) > 0 and not has_yielded(parts, name, node)]
    life.outreached = {node: life.outreached.get(node, at) for node in ahead}


def slept(parts: NodeContext) -> None:
    """Nobody compared for a while: there may have been a break."""
    for machine in parts.machines.values():
        machine.life.outreached.clear()


def better(parts: NodeContext, name: HierarchyId, at: Instant) -> NodeId | None:
    """The node to which its owner, this one, gives it now; of several the one that reaches most."""
    since = parts.machines[name].life.outreached
    if not since or any(each.hierarchy == name for each in parts.state.failures):
        return None
    ready = [node for node in since if parts.deadlines.passed(later(since[node], CALM_MS), at)]
    return max(ready, key=lambda node: lead(parts, name, node), default=None)


def lead(parts: NodeContext, name: HierarchyId, node: NodeId) -> int:
    """How many more targets a peer reaches than this node; 0 where that can't be told."""
    here, there = parts.machines[name].life.reach, _of(parts, name, node)
    return there.reached - here.reached if here and there and here.mark == there.mark else 0


def may_return(parts: NodeContext, name: HierarchyId, node: NodeId) -> bool:
    """May it get the hierarchy back from this node for its priority alone?"""
    return lead(parts, name, node) >= 0 and not has_yielded(parts, name, node)


def has_yielded(parts: NodeContext, name: HierarchyId, node: NodeId) -> bool:
    """Did it leave the hierarchy to others of late, though it could run it?"""
    if node == parts.state.me:
        return any(each.hierarchy == name and each.yielded for each in parts.state.failures)
    report = parts.reported(node, name)
    return report is not None and report.yielded


def yielding(parts: NodeContext, name: HierarchyId, why: str, at: Instant) -> Failure:
    """What this node remembers when it leaves a hierarchy to a node though it could run it."""
    spec = parts.machines[name].spec
    until = later(at, spec.failure_timeout_ms)
    return Failure(hierarchy=name, tag=spec.resources[0].tag, until=until, why=why, yielded=True)


def difference(parts: NodeContext, name: HierarchyId, node: NodeId) -> str:
    """What a peer and this node reach, if that isn't as much; else nothing."""
    here, there = parts.machines[name].life.reach, _of(parts, name, node)
    if here is None or there is None or not lead(parts, name, node):
        return ""
    return f"{node} reaches {there.reached} of {there.asked} targets, and this node {here.reached}"


def outlook(parts: NodeContext, name: HierarchyId) -> str:
    """Of an owner, where another node reaches more: whether it goes there; else nothing."""
    life, spec = parts.machines[name].life, parts.machines[name].spec
    peers = [node for node in spec.nodes if node != parts.state.me]
    ahead = max(peers, key=lambda node: lead(parts, name, node), default=None)
    if ahead is None or lead(parts, name, ahead) <= 0:
        return ""
    moved = has_yielded(parts, name, ahead) or any(each.hierarchy == name for each in parts.state.failures)
    if life.hands_off:
        then = "it stays while it is in maintenance"
    elif moved:
        then = f"it stays, because it was moved recently; to move it: kage in-service {name} --node {ahead}"
    elif ahead in life.outreached:
        then = f"it goes there if that lasts {CALM_MS // 1_000} s"
    else:
        then = f"{ahead} can't take it"
    return f"{difference(parts, name, ahead)}: {then}"


def _of(parts: NodeContext, name: HierarchyId, node: NodeId) -> Reach | None:
    report = parts.reported(node, name) if node in parts.state.peers else None
    return report.reach if report is not None else None
