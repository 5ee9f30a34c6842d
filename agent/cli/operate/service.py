"""The subcommands that start, stop, move and recover hierarchies and resources.

Each one sends a command to the agent and then waits until the status shows the requested state.
"""

import sys
from argparse import Namespace
from collections.abc import Callable

from agent.api.client import AgentClient
from agent.api.lookup import (
    find_hierarchy,
    hierarchy_command,
    hierarchy_of_resource,
    require_hierarchy,
    stopped_resources,
)
from agent.api.reports import AnswerReport, HierarchyView, MoveReport, StatusReport
from agent.api.reports.commands import SwitchoverReport
from agent.cli.common import bystanders
from agent.cli.common.arguments import read_options
from agent.cli.operate import service_all
from agent.health.goals import Goal, in_service_on, out_of_service
from agent.health.standby import ranked_standbys
from agent.health.verdict import verdict_headline
from agent.terminal import exits
from agent.terminal.output import print_error, print_json
from agent.terminal.waiting.goal_steps import Step, run_steps, start_steps
from agent.terminal.waiting.goals import recovered, resource_stopped
from agent.terminal.waiting.moves import MoveWatcher
from agent.terminal.waiting.polling import WaitOptions

# The options of `kage start` that apply only to a whole hierarchy.
_START_OPTIONS = ("node", "owner_is_off", "ignore_order", "use_local_config", "force")


def switch_over(options: Namespace) -> int:
    """Run `kage switchover`: move a running hierarchy to the given node, or to the best ready standby."""
    client = AgentClient(options.socket)
    status = client.status()
    if options.name is None and len(status.hierarchies) != 1:
        names = ", ".join(hierarchy.name for hierarchy in status.hierarchies)
        print_error(
            "specify the hierarchy to switch over", f"the cluster's hierarchies are: {names or 'none'}"
        )
        return exits.USAGE
    hierarchy = status.hierarchies[0] if options.name is None else require_hierarchy(status, options.name)
    name, owner = hierarchy.name, hierarchy.nodes.get(hierarchy.owner or "")
    # While the owner is stopping the hierarchy, a move may already be in progress.
    if owner is None or owner.phase == "unknown" or (owner.phase == "stopping" and options.node is None):
        return refuse(
            options, f"{name} is {verdict_headline(hierarchy)}", not_running_hint(status, hierarchy)
        )
    if options.node != hierarchy.owner:
        endangered = bystanders.find_bystanders(client, name)
        if not options.force and (shell := bystanders.find_own_shell(endangered, status)):
            reason = (
                f"the move would terminate the shell that runs this command, {shell.program} "
                f"(PID {shell.pid}), because it uses the data of {name}"
            )
            return refuse(options, reason, "run `cd /` in that shell and repeat the command, or add --force")
        bystanders.warn(endangered)
    eligible, moves = ranked_standbys(hierarchy), MoveWatcher(client, status)
    node = options.node or (eligible[0] if eligible and options.force else None)
    if node is not None:
        response = client.bring_in_service(name, node, force=options.force)
    else:
        response = client.switch_over(hierarchy.name, term=hierarchy.term)
        node = response.node
    if node is None:
        hint = f"`kage ready {name}` shows the remedies"
        if eligible and not (isinstance(response, SwitchoverReport) and response.is_barred):
            hint += f"; to move it anyway, run: kage switchover {name} --node {eligible[0]}"
        return refuse(options, response.text, hint)
    return run_steps(
        client, read_options(WaitOptions, options), [Step(name, lambda: response, moves.arrival(name, node))]
    )


def start(options: Namespace) -> int:
    """Run `kage start`: start a resource, a hierarchy with all its resources, or everything."""
    if options.all or options.name is None or any(getattr(options, name) for name in _START_OPTIONS):
        return bring_in_service(options)
    client = AgentClient(options.socket)
    status = client.status()
    hierarchy = _selected_hierarchy(status, options, "start")
    if hierarchy is None:
        containing = hierarchy_of_resource(status, options.name)
        if containing is not None and containing.held:
            reason = f"the resource {options.name} cannot start, because its hierarchy is out of service"
            return refuse(options, reason, not_running_hint(status, containing))
        return start_resource(options)
    owner = hierarchy.nodes.get(hierarchy.owner or "")
    if owner is not None and owner.phase == "running" and (stopped := stopped_resources(hierarchy)):
        steps = start_steps(client, hierarchy, stopped)
        # All requests precede the first wait, so that the owner finishes without this command.
        responses = iter([step.send() for step in steps])
        return run_steps(
            client,
            read_options(WaitOptions, options),
            [step._replace(send=responses.__next__) for step in steps],
        )
    return bring_in_service(options)


def stop(options: Namespace) -> int:
    """Run `kage stop`: stop a resource, a hierarchy, or everything."""
    if options.all or options.name is None:
        return take_out_of_service(options)
    hierarchy = _selected_hierarchy(AgentClient(options.socket).status(), options, "stop")
    return stop_resource(options) if hierarchy is None else take_out_of_service(options)


def _selected_hierarchy(status: StatusReport, options: Namespace, subcommand: str) -> HierarchyView | None:
    """Return the hierarchy that a command selects, or None for a resource, whose tag takes precedence."""
    if options.hierarchy or hierarchy_of_resource(status, options.name) is None:
        return require_hierarchy(status, options.name)
    note_shared_name(status, subcommand, options.name)
    return None


def bring_in_service(options: Namespace) -> int:
    """Run `kage in-service`: start a hierarchy, switch it over to another node, or start everything."""
    if options.all or options.name is None:
        return _run_for_all(options, service_all.start)
    client = AgentClient(options.socket)
    goal = in_service_on(options.node)
    if options.node and not options.no_wait:
        status = client.status()
        goal = MoveWatcher(client, status).arrival(options.name, options.node)
        if (hierarchy := find_hierarchy(status, options.name)) and hierarchy.owner != options.node:
            bystanders.warn_before_moves(client, [hierarchy])
    response = client.bring_in_service(
        options.name,
        options.node,
        options.owner_is_off,
        ignore_order=options.ignore_order,
        use_local_config=options.use_local_config,
        force=options.force,
    )
    return await_result(client, options, response, goal)


def take_out_of_service(options: Namespace) -> int:
    """Run `kage out-of-service`: stop a hierarchy on every node, or stop all with `--all`."""
    if options.all or options.name is None:
        return _run_for_all(options, service_all.stop)
    client = AgentClient(options.socket)
    if sys.stderr.isatty() and not getattr(options, "hierarchy", False):
        _note_whole_stop(client.status(), options.name)
    return await_result(client, options, client.take_out_of_service(options.name), out_of_service)


def _note_whole_stop(status: StatusReport, name: str) -> None:
    """Point out that the whole hierarchy stops, if the operator named only one of its resources."""
    hierarchy = find_hierarchy(status, name)
    if hierarchy is not None and any(resource.tag == name for resource in hierarchy.resources):
        tags = ", ".join(resource.tag for resource in hierarchy.resources)
        print_error(
            f"this stops the whole hierarchy {hierarchy.name} ({tags})",
            f"`kage stop {name}` stops only that resource" if len(hierarchy.resources) > 1 else "",
        )


def recover(options: Namespace) -> int:
    """Run `kage recover`: retry a failed resource and wait until it is in service."""
    client = AgentClient(options.socket)
    if getattr(options, "end_wait", False):
        options.no_wait = True
        return await_result(client, options, client.end_wait(options.name), recovered(options.name))
    return await_result(client, options, client.recover(options.name), recovered(options.name))


def stop_resource(options: Namespace) -> int:
    """Run `kage stop TAG`: stop one resource while the rest of its hierarchy stays in service."""
    client = AgentClient(options.socket)
    response = client.stop_alone(options.name, above=options.above)
    return await_result(client, options, response, resource_stopped(options.name))


def start_resource(options: Namespace) -> int:
    """Run `kage start TAG`: start a resource that was stopped with `kage stop`."""
    client = AgentClient(options.socket)
    return await_result(client, options, client.start_alone(options.name), recovered(options.name))


def confirm(options: Namespace) -> int:
    """Run `kage confirm`: approve or decline the failover of a hierarchy whose owner is lost.

    After approval, the command waits for the takeover. After a "no", it returns at once.
    """
    client, take = AgentClient(options.socket), options.answer == "yes"
    options.no_wait = options.no_wait or not take
    response = client.confirm(options.name, take=take)
    return await_result(client, options, response, in_service_on(None))


def _run_for_all(options: Namespace, run: Callable[[Namespace], int]) -> int:
    """Check that the other options are compatible with `--all`, then call `run`. Return the exit code."""
    if options.name is not None or not options.all:
        print_error("specify either a hierarchy or --all", "`kage status` lists the hierarchies")
        return exits.USAGE
    if options.no_wait or any(getattr(options, name, None) for name in (*_START_OPTIONS, "above")):
        text = "--all handles the hierarchies in dependency order and accepts only the option --timeout"
        print_error(text, "to use options other than --timeout, specify a single hierarchy instead of --all")
        return exits.USAGE
    return run(options)


def refuse(options: Namespace, reason: str, hint: str) -> int:
    """Report a command that `kage` refuses without sending it to the agent, and return the exit code."""
    if options.json:
        print_json(MoveReport(accepted=False, reached=None, text=reason, took_ms=0))
    else:
        print_error(f"refused: {reason}", hint)
    return exits.REFUSED


def not_running_hint(status: StatusReport, hierarchy: HierarchyView) -> str:
    """Return the next step after a command was refused because the hierarchy is not running."""
    if hierarchy.held:
        return f"to start the hierarchy, run: {hierarchy_command(status, 'start', hierarchy.name)}"
    return f"`kage status {hierarchy.name}` shows the current state and the next step"


def note_shared_name(status: StatusReport, subcommand: str, tag: str) -> None:
    """Point out on a terminal that a command acts on the resource `tag`, if a hierarchy has that name too."""
    if sys.stderr.isatty() and any(hierarchy.name == tag for hierarchy in status.hierarchies):
        print_error(
            f"{tag} is both a resource and a hierarchy; this command applies to the resource",
            f"for the whole hierarchy, run: {hierarchy_command(status, subcommand, tag)}",
        )


def await_result(client: AgentClient, options: Namespace, response: AnswerReport, goal: Goal) -> int:
    """Print the agent's response to a command, wait for `goal`, print the outcome, and return the exit code.

    There is no wait if the command was refused or `--no-wait` was given.
    """
    return run_steps(client, read_options(WaitOptions, options), [Step(options.name, lambda: response, goal)])
