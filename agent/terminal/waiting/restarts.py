"""The goal for which a command waits while the owner restarts a hierarchy or a resource."""

from collections.abc import Sequence

from agent.api.lookup import RUNNING_STATES, restarted_tags
from agent.api.reports import HierarchyView
from agent.health.goals import (
    Goal,
    Observation,
    describe_departure,
    describe_failure,
    describe_stop_failure,
    in_service_on,
    phase_on,
)
from agent.health.verdict import verdict_headline


def restart_goal(before: HierarchyView, tag: str) -> Goal:
    """Return the goal of a restart of one resource and its dependents, which begins after `before`."""
    return restarted(before, restarted_tags(before, tag))


def restarted(before: HierarchyView, tags: Sequence[str]) -> Goal:
    """Return the goal that the owner has finished a restart that began after `before`, and runs `tags`."""
    name, node, has_begun = before.name, before.owner or "", False

    def evaluate(hierarchy: HierarchyView) -> Observation:
        nonlocal has_begun
        if hierarchy.owner != node:
            return _observe_elsewhere(hierarchy, node)
        progress = hierarchy.restart
        # The owner's response may arrive before its first report of the restart.
        has_begun |= progress not in {None, before.restart} or hierarchy.term != before.term
        if progress is None or progress.pending or not has_begun or phase_on(hierarchy, node) == "stopping":
            return Observation(blocker=describe_stop_failure(hierarchy))
        aborted = progress.why and f"the restart was aborted: {progress.why.removesuffix('.')}. "
        states = [resource.nodes[node].state for resource in hierarchy.resources if resource.tag in tags]
        if phase_on(hierarchy, node) != "running" or any(state not in RUNNING_STATES for state in states):
            failure = describe_failure(hierarchy)
            return Observation(blocker=failure and aborted + failure)
        if aborted:
            return Observation(rolled_back=True, text=f"{aborted}{name} is in service on {node} again")
        return Observation(reached=True)

    return evaluate


def _observe_elsewhere(hierarchy: HierarchyView, node: str) -> Observation:
    """Follow a hierarchy that a failover or another command has taken from `node` during its restart."""
    observation = in_service_on(None)(hierarchy)
    if not (observation.reached or hierarchy.held):
        return observation
    cause = describe_departure(hierarchy, node)
    text = f"the restart on {node} did not complete; {hierarchy.name} is {verdict_headline(hierarchy)}"
    return Observation(failed=True, text=f"{text}. Cause: {cause}" if cause else text)
