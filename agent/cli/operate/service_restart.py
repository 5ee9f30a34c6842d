"""`kage restart`: stop a hierarchy or a resource, and start it again on the same node.

The owner executes the whole restart (`agent.core.resources.restart`), and this command only follows it.
"""

from argparse import Namespace
from functools import partial

from agent.api.client import AgentClient
from agent.api.lookup import hierarchy_of_resource, require_hierarchy, restarted_tags, stopped_resources
from agent.api.reports import HierarchyView, StatusReport
from agent.cli.common.arguments import read_options
from agent.cli.operate.service import not_running_hint, note_shared_name, refuse
from agent.health.goals import describe_failure
from agent.health.verdict import verdict_headline
from agent.terminal.waiting.goal_steps import Step, run_steps
from agent.terminal.waiting.polling import WaitOptions
from agent.terminal.waiting.restarts import restarted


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
    return run_steps(
        client, read_options(WaitOptions, options), [Step(hierarchy.name, send, restarted(hierarchy, tags))]
    )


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
