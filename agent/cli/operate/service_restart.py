"""`kage restart`: stop a hierarchy or a resource, and start it again on the same node.

The owner executes the whole restart (`agent.core.resources.restart`), and this command only follows it.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from functools import partial

from agent.api.analysis.goals import (
    Goal,
    Observation,
    describe_failure,
    describe_stop_failure,
    in_service_on,
    phase_on,
)
from agent.api.analysis.lookup import (
    RUNNING_STATES,
    hierarchy_of_resource,
    require_hierarchy,
    restarted_tags,
    stopped_resources,
)
from agent.api.analysis.verdict import verdict_headline
from agent.api.client import AgentClient
from agent.api.reports import HierarchyView, StatusReport
from agent.cli.common.goal_steps import Step
from agent.cli.operate.service import not_running_hint, note_shared_name, refuse, run_steps


def restart(options: Namespace) -> int:
    """Run `kage restart`: restart a hierarchy, or a resource together with those that depend on it."""
    client = AgentClient(options.socket)
    status, name = client.status(), options.name
    containing = None if options.hierarchy else hierarchy_of_resource(status, name)
    hierarchy = containing or require_hierarchy(status, name)
    tag = None if containing is None else name
    tags = restarted_tags(hierarchy, tag)
    if containing is not None:
        note_shared_name(status, "restart", name)
    if name in stopped_resources(hierarchy) and containing is not None:
        return refuse(options, f"{name} is stopped", f"to start it, run: kage start {name}")
    if obstacle := _obstacle(status, hierarchy, is_whole=len(tags) == len(hierarchy.resources)):
        return refuse(options, *obstacle)
    if options.timeout is not None:
        options.timeout *= 2  # The option is the time for the stop, and again for the start.
    send = partial(client.restart, hierarchy.name, tag)
    return run_steps(client, options, [Step(hierarchy.name, send, _restarted(hierarchy, tags))])


def restart_goal(before: HierarchyView, tag: str) -> Goal:
    """Return the goal of a restart of one resource and its dependents, which begins after `before`."""
    return _restarted(before, restarted_tags(before, tag))


def _restarted(before: HierarchyView, tags: Sequence[str]) -> Goal:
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
    cause = hierarchy.nodes[node].why_not if node in hierarchy.nodes else ""
    text = f"the restart on {node} did not complete; {hierarchy.name} is {verdict_headline(hierarchy)}"
    return Observation(failed=True, text=f"{text}. Cause: {cause}" if cause else text)


def _obstacle(status: StatusReport, hierarchy: HierarchyView, *, is_whole: bool) -> tuple[str, str] | None:
    """Return the reason why a restart must not begin and the next step, or None if it may."""
    name, owner = hierarchy.name, hierarchy.nodes.get(hierarchy.owner or "")
    # The owner also restarts a hierarchy whose start has failed, for example in an earlier restart.
    has_failed = hierarchy.restart is not None and bool(describe_failure(hierarchy))
    if owner is None or not (owner.phase == "running" or has_failed):
        return f"{name} is {verdict_headline(hierarchy)}", not_running_hint(status, hierarchy)
    if is_whole and not owner.eligible:
        return (
            f"{hierarchy.owner} could not start {name} again: {owner.why_not}",
            f"`kage status {name}` shows how to fix this",
        )
    if is_whole and hierarchy.awaited:
        return (
            f"{name} could not start again, because it waits for {', '.join(hierarchy.awaited)}",
            f"`kage explain {hierarchy.awaited[0]}` shows why that hierarchy is not in service",
        )
    return None
