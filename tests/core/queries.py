"""Queries that tests use to inspect the notices, actions and states of a simulated cluster."""

from agent.core.effects import Kind, Notice
from agent.core.enums import Action, ResourceState
from agent.core.ids import NodeId, Tag
from agent.core.policy.ownership.eligibility import ineligibility_reason
from tests.core.reference import GROUPWARE, A
from tests.simulated.world import World


def notices_of_kind(world: World, kind: Kind, node: NodeId = A) -> list[Notice]:
    """Return the notices of one kind that the node has emitted."""
    return [notice for _, source, notice in world.notices if source == node and notice.kind is kind]


def start_times(world: World, action: Action, node: NodeId = A, tag: Tag | None = None) -> list[int]:
    """Return the times at which the node started this action, optionally only for one resource."""
    return [
        at
        for at, where, start in world.actions
        if where == node and start.action is action and tag in {None, start.tag}
    ]


def step_count(world: World, node: NodeId) -> int:
    """Return the number of steps that the node's running agent has taken, or 0 if it has no agent."""
    agent = world.machines[node].agent
    return len(agent.history) if agent is not None else 0


def resource_state(world: World, node: NodeId, tag: Tag) -> ResourceState:
    """Return the state that the node reports for a resource of the reference hierarchy."""
    reports = world.node(node).context.machines[GROUPWARE].reports()
    return next(report.state for report in reports if report.tag == tag)


def ineligibility(world: World, node: NodeId) -> str:
    """Return why the node is not eligible to run the reference hierarchy, or "" if it is eligible."""
    return ineligibility_reason(world.node(node).context, GROUPWARE, world.machines[node].clock(world.now))
