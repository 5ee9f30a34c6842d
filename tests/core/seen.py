"""What a world has shown, in the words tests ask for it."""

from __future__ import annotations

from agent.core.effects import Kind, Notice
from agent.core.enums import Action, ResourceState
from agent.core.ids import NodeId, Tag
from agent.core.policy.eligibility import why_not_fit
from tests.core.reference import GROUPWARE, A
from tests.simulated.world import World


def of_kind(world: World, kind: Kind, node: NodeId = A) -> list[Notice]:
    """A node's notices of one kind."""
    return [notice for _, teller, notice in world.notices if teller == node and notice.kind is kind]


def starts(world: World, action: Action, node: NodeId = A, tag: Tag | None = None) -> list[int]:
    """When a node started an action (of one resource)."""
    return [
        at
        for at, where, start in world.actions
        if where == node and start.action is action and tag in {None, start.tag}
    ]


def steps(world: World, node: NodeId) -> int:
    """How many steps the living agent of a node has taken."""
    agent = world.machines[node].agent
    return len(agent.life) if agent is not None else 0


def state(world: World, node: NodeId, tag: Tag) -> ResourceState:
    """How a node shows a resource of the reference hierarchy."""
    reports = world.node(node).parts.machines[GROUPWARE].reports()
    return next(each.state for each in reports if each.tag == tag)


def why_not(world: World, node: NodeId) -> str:
    """Why a node isn't fit to run the reference hierarchy."""
    return why_not_fit(world.node(node).parts, GROUPWARE, world.machines[node].clock(world.now))
